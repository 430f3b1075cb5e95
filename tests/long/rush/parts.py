"""The parts that turn a web recipe into a shop: a sale, a login, deadlines and another page."""

import asyncio
import os
import random
import time
import types

import redis

client = redis.Redis.from_url(os.environ["SHOP_REDIS"])
WORK = 0.005  # seconds between reading the count and writing it


def _write(count):
    if count > 0:
        client.pipeline().set("available", count - 1).incr("sold").execute()


def sell():
    """Sell one item from a count in Redis. Without a lock, this oversells."""
    count = int(client.get("available"))
    time.sleep(WORK)
    _write(count)


async def sell_in_task():
    count = int(client.get("available"))
    await asyncio.sleep(WORK)
    _write(count)


def is_member():
    """Whether this buyer queries the database before it locks."""
    return random.random() < 0.8


def look_up_member():
    from django.db import connection

    if is_member():
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1")


def sell_in_django():
    from django.db import connection

    with connection.cursor() as cursor:
        cursor.execute("SELECT available FROM items")
        if (count := cursor.fetchone()[0]) > 0:
            cursor.execute("UPDATE items SET available = %s", [count - 1])


def django_app(view, **arguments):
    """Serve a view at /buy. A sync view runs under ATOMIC_REQUESTS."""
    from django.conf import settings
    from django.core.asgi import get_asgi_application
    from django.core.wsgi import get_wsgi_application
    from django.http import HttpRequest
    from django.urls import path

    from tests.until_commit.settings import django_database

    is_async = asyncio.iscoroutinefunction(view)
    urls = types.ModuleType("urls")
    settings.configure(
        ROOT_URLCONF=urls,
        ALLOWED_HOSTS=["*"],
        DATABASES={
            "default": django_database(os.environ["SHOP_DATABASE"]) | {"ATOMIC_REQUESTS": not is_async}
        },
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


def wsgi(app):
    """Add the other page to a WSGI application."""

    def serve(environ, start_response):
        if environ["PATH_INFO"] != "/other":
            return app(environ, start_response)
        start_response("200 OK", [])
        return []

    return serve


def asgi(app):
    """Add the other page to an ASGI application, and cancel each request at its X-Deadline."""
    import anyio
    from starlette.responses import Response

    if hasattr(app, "add_route"):
        app.add_route("/other", lambda _: Response())  # a sync endpoint, which needs a pool thread

    async def serve(scope, receive, send):
        sent = []

        async def record(message):
            sent.append(message)
            await send(message)

        with anyio.move_on_after(float(dict(scope["headers"]).get(b"x-deadline", "inf"))):
            await app(scope, receive, record)
        if not sent:
            await Response(status_code=504)(scope, receive, send)

    return serve
