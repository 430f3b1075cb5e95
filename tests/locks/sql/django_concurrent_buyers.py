"""Concurrent buyers, each inside a request's transaction. Prints the errors as JSON.

Arguments: the port of PgBouncer, the database alias for the locks, and the number of buyers.
"""

import json
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import django
from django.conf import settings
from django.db import connection, transaction

import redbolt
from tests.support.docs import block_with

PORT, ALIAS, BUYERS = sys.argv[1], sys.argv[2], int(sys.argv[3])
ARTICLES = 10
POOL_SIZE = 20

recipe = {}
exec(block_with("docs/sql.md", "def under_lock").replace('["locks"]', f'["{ALIAS}"]'), recipe)
overrides = {"HOST": "127.0.0.1", "PORT": PORT, "PASSWORD": "secret"}
settings.configure(DATABASES={alias: given | overrides for alias, given in recipe["DATABASES"].items()})
django.setup()

arrivals = threading.Semaphore(0)
pool_is_full = threading.Event()


def request(number):
    def sell():
        cursor.execute("SELECT sold FROM stock WHERE id = %s", [article])
        cursor.execute("UPDATE stock SET sold = %s WHERE id = %s", [cursor.fetchone()[0] + 1, article])

    article = number % ARTICLES
    try:
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("SELECT 1")  # simulates the request's user lookup
            arrivals.release()
            assert pool_is_full.wait(60)
            recipe["under_lock"](f"article:{article}", sell)
    except redbolt.LockError as error:
        return f"{type(error).__name__}: {error}"
    finally:
        connection.close()


with ThreadPoolExecutor(BUYERS) as threads:
    results = threads.map(request, range(BUYERS))
    for _ in range(POOL_SIZE):
        assert arrivals.acquire(timeout=60)
    pool_is_full.set()
    print(json.dumps([error for error in results if error]))
