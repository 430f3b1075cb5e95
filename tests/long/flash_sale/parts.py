"""The parts that turn a web recipe into a shop: a sale, a member lookup, deadlines and an unrelated page."""

import asyncio
import os
import random
import time
import types
from contextvars import ContextVar

import redis

# This server stands in for the shop's database. The tests inject no faults into it.
client = redis.Redis.from_url(os.environ["SHOP_RECORDS"])
SALE_SECONDS = 0.005  # seconds between reading the count and writing it
SOLD_OUT = 410  # replaces the status 200 of a recipe that has no sold-out response
_request = ContextVar("request")


def buyer():
    """The number of the buyer whose request is being served."""
    return _request.get().buyer


def record(pipeline=client):
    """Record a sale to the current buyer. If a fault is planned for this sale, first wait until it begins."""
    await_fault()
    pipeline.rpush("sales", buyer())


def await_fault():
    if client.decr("sales-until-fault") == 0:
        assert client.blpop(["fault-has-begun"], 4)


def _is_in_stock(count):
    _request.get().is_sold_out = count < 1
    return count > 0


def _write_sale(count):
    if _is_in_stock(count):
        pipeline = client.pipeline()
        record(pipeline)
        pipeline.set("available", count - 1).execute()


def sell():
    """Sell one item from a count in Redis. Without a lock, this oversells."""
    count = int(client.get("available"))
    time.sleep(SALE_SECONDS)
    _write_sale(count)


async def sell_in_task():
    count = int(client.get("available"))
    await asyncio.sleep(SALE_SECONDS)
    _write_sale(count)


def is_member(share=0.8):
    """Whether this buyer queries the database before it locks."""
    return random.random() < share


def look_up_member(share=0.8):
    from django.db import connection

    if is_member(share):
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1")


def sell_in_django():
    from django.db import connection

    with connection.cursor() as cursor:
        cursor.execute("SELECT available FROM items")
        if _is_in_stock(count := cursor.fetchone()[0]):
            cursor.execute("UPDATE items SET available = %s", [count - 1])
            record_in_django()


def record_in_django():
    from django.db import connection

    with connection.cursor() as cursor:
        cursor.execute(order())


def order():
    """Like `record`, but return an INSERT statement for the caller to run in the sale's transaction."""
    await_fault()
    return f"INSERT INTO orders VALUES ({buyer()})"


def django_app(view, has_pool=False, **arguments):
    """Serve a view at /buy. A sync view runs under ATOMIC_REQUESTS."""
    from django.conf import settings
    from django.core.asgi import get_asgi_application
    from django.core.wsgi import get_wsgi_application
    from django.http import HttpRequest
    from django.urls import path

    from tests.services.until_commit.settings import django_database

    is_async = asyncio.iscoroutinefunction(view)
    urls = types.ModuleType("urls")
    database = django_database(os.environ["SHOP_DATABASE"]) | {"ATOMIC_REQUESTS": not is_async}
    if has_pool:
        database["OPTIONS"] = {"pool": True}
    settings.configure(
        ROOT_URLCONF=urls,
        ALLOWED_HOSTS=["*"],
        DATABASES={"default": database},
        CACHES={
            "default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": os.environ["SHOP_REDIS"]}
        },
    )
    HttpRequest.user = types.SimpleNamespace(pk=1)
    urls.urlpatterns = [path("buy", view, arguments), path("other", lambda _: _django_page())]
    return get_asgi_application() if is_async else get_wsgi_application()


def _django_page():
    from django.http import HttpResponse

    return HttpResponse()


def _begin_request(buyer):
    request = types.SimpleNamespace(buyer=int(buyer), is_sold_out=False)
    _request.set(request)
    return request


def wsgi(app):
    """Wrap a WSGI application, and add the page /other."""

    def serve(environ, start_response):
        request = _begin_request(environ.get("HTTP_X_BUYER", -1))

        def respond(status, headers):
            is_sold_out = request.is_sold_out and status.startswith("200")
            return start_response(f"{SOLD_OUT} Gone" if is_sold_out else status, headers)

        if environ["PATH_INFO"] != "/other":
            return app(environ, respond)
        start_response("200 OK", [])
        return []

    return serve


def asgi(app):
    """Wrap an ASGI application: add the page /other, and cancel each request at its X-Deadline."""
    import anyio
    from starlette.responses import Response

    if hasattr(app, "add_route"):
        app.add_route("/other", lambda _: Response())  # a sync endpoint, which needs a pool thread

    async def serve(scope, receive, send):
        headers, sent = dict(scope["headers"]), []
        request = _begin_request(headers.get(b"x-buyer", -1))

        async def respond(message):
            if request.is_sold_out and message.get("status") == 200:
                message = message | {"status": SOLD_OUT}
            sent.append(message)
            await send(message)

        with anyio.move_on_after(float(headers.get(b"x-deadline", "inf"))):
            await app(scope, receive, respond)
        if not sent:
            await Response(status_code=504)(scope, receive, send)

    return serve
