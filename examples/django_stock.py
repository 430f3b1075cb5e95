"""A Django shop under gunicorn sells stock from a row of PostgreSQL, and one worker is stopped mid-sale.

    DATABASE_URL=postgresql://shop:secret@127.0.0.1:5432/shop python examples/django_stock.py

The stopped worker has read the stock, and its lease ends. Others sell meanwhile, so its write would bring
their chairs back. `verify` rolls it back. The program creates and drops the table ``example_article``.
"""

import os
import signal
import socket
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection, models, transaction
from django.http import HttpRequest, HttpResponse
from django.urls import path
from psycopg.conninfo import conninfo_to_dict

import redbolt.sql

STOCK, BUYERS, WORKERS, LEASE = 100, 150, 4, 2.0

if "DATABASE_URL" not in os.environ:
    sys.exit("set DATABASE_URL to a database of PostgreSQL, as in postgresql://shop:secret@host:5432/shop")
login = conninfo_to_dict(os.environ["DATABASE_URL"])
database = {"ENGINE": "django.db.backends.postgresql", "NAME": login.pop("dbname"), "OPTIONS": login}
settings.configure(
    ROOT_URLCONF=__name__, SECRET_KEY="example", ALLOWED_HOSTS=["*"], DATABASES={"default": database}
)
application = get_wsgi_application()


class Article(models.Model):
    name = models.TextField(primary_key=True)
    left = models.IntegerField()

    class Meta:
        app_label = "example"


def buy(request: HttpRequest, name: str) -> HttpResponse:
    is_verified = False
    try:
        with redbolt.sql.Lock(connection, f"lock:{name}", LEASE) as lock, transaction.atomic():
            article = Article.objects.get(name=name)
            if article.left < 1:
                return HttpResponse("sold out", status=409)
            if "stop" in request.GET:  # as a frozen virtual machine would
                print(os.getpid(), flush=True)
                os.kill(os.getpid(), signal.SIGSTOP)
            article.left -= 1
            article.save()
            lock.verify(connection)
            is_verified = True
    except redbolt.LockLost:
        if not is_verified:  # otherwise the sale is committed, and the lock was lost only afterwards
            return HttpResponse("lock lost", status=503)
    return HttpResponse("sold")


urlpatterns = [path("buy/<name>", buy)]


def sell(url: str, shop: subprocess.Popen[str]) -> None:
    def post(query: str = "") -> str:
        return httpx.post(f"{url}/buy/chair{query}", timeout=60, trust_env=False).text

    with ThreadPoolExecutor(9) as buyers:
        stopped = buyers.submit(post, "?stop")
        worker = int(shop.stdout.readline())
        answers = Counter(buyers.map(post, [""] * (STOCK // 2)))
        os.kill(worker, signal.SIGCONT)
        print(f"the stopped worker: {stopped.result()}")
        answers.update(buyers.map(post, [""] * (BUYERS - STOCK // 2)))
    print(f"{STOCK} chairs, {BUYERS} buyers: {answers['sold']} sold, {Article.objects.get().left} left")


def main() -> None:
    with connection.schema_editor() as schema:
        schema.create_model(Article)
    Article.objects.create(name="chair", left=STOCK)
    here, listener = Path(__file__), socket.create_server(("127.0.0.1", 0))
    command = [sys.executable, "-m", "gunicorn", f"--workers={WORKERS}", f"--bind=fd://{listener.fileno()}"]
    command += ["--log-level=warning", f"--chdir={here.parent}", f"{here.stem}:application"]
    with subprocess.Popen(command, pass_fds=[listener.fileno()], stdout=subprocess.PIPE, text=True) as shop:
        try:
            sell(f"http://127.0.0.1:{listener.getsockname()[1]}", shop)
        finally:
            shop.terminate()
            with connection.schema_editor() as schema:
                schema.delete_model(Article)


if __name__ == "__main__":
    main()
