"""Runs two buyers of the Django example under ATOMIC_REQUESTS. The second starts before the first commits."""

from concurrent.futures import Future, ThreadPoolExecutor
from unittest.mock import patch

from django.db import connection
from django.test import Client
from django_stock import Article, article_table

import redbolt.sql

TIMEOUT = 60
view_has_returned = Future()
may_commit = Future()


def buy():
    try:
        return Client().post("/buy/chair").content.decode()
    finally:
        connection.close()


def buy_and_commit_late():
    commit = connection.commit

    def commit_late():
        view_has_returned.set_result(None)
        may_commit.result(TIMEOUT)
        commit()

    with patch.object(connection, "commit", commit_late):
        return buy()


with article_table(), ThreadPoolExecutor(2) as buyers:
    Article.objects.create(name="chair", left=1)
    first = buyers.submit(buy_and_commit_late)
    view_has_returned.result(TIMEOUT)

    contender = redbolt.sql.Lock(connection, "lock:article:chair")
    if contender.acquire(blocking_timeout=0.3):
        print("a contender has entered")
        contender.release()
    second = buyers.submit(buy)
    may_commit.set_result(None)

    print(f"{first.result()}, {second.result()}, {Article.objects.get().left} left")
