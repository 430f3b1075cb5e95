"""Web shops whose framework commits after the view. A request's path selects the lock style and a fault."""

import asyncio
import os
import signal
import time
from contextlib import nullcontext

import redbolt
import redbolt.asyncio
from tests.services.until_commit.settings import django_database, sqlalchemy_url
from tests.support.clients import SLACK, eventually, raw

REDIS_URL, DATABASE = os.environ["SHOP_LOCKS"], os.environ["SHOP_DATABASE"]
READ = "SELECT available FROM items"
RENDER_DELAY = 0.01  # seconds between the sale and the commit
urlpatterns = []


def new_lock(api):
    return api.Lock(REDIS_URL, "item", timeout=2 * SLACK, blocking_timeout=60)


def sale_statements(available, fault):
    """Return the statements of a sale. A kill or pause fault is injected here, after the read."""
    if fault in ("killed", "paused"):
        token = raw(REDIS_URL, "GET", "item")
        raw(REDIS_URL, "SET", fault, available)
        if fault == "killed":
            os.kill(os.getpid(), signal.SIGKILL)
        eventually(lambda: raw(REDIS_URL, "GET", "item") != token, 30)
    sale = [f"UPDATE items SET available = {available - 1}", f"INSERT INTO orders VALUES ('{fault}')"]
    return sale if available else []


def render(fault):
    time.sleep(RENDER_DELAY)
    if fault == "declined":
        raise ValueError("the payment was declined")


def django_app():
    from django.conf import settings
    from django.core.wsgi import get_wsgi_application
    from django.db import connection
    from django.http import HttpResponse
    from django.urls import path

    from redbolt.django import hold_until_commit

    def buy(request, style, fault):
        lock = new_lock(redbolt)
        with lock if style == "with" else nullcontext(hold_until_commit(lock)), connection.cursor() as cursor:
            cursor.execute(READ)
            for statement in sale_statements(cursor.fetchone()[0], fault):
                cursor.execute(statement)
        render(fault)
        return HttpResponse()

    database = django_database(DATABASE) | {"ATOMIC_REQUESTS": True, "CONN_MAX_AGE": 60}
    settings.configure(DATABASES={"default": database}, ROOT_URLCONF=__name__, SECRET_KEY="test")
    urlpatterns.append(path("django/<style>/<fault>", buy))
    return get_wsgi_application()


def fastapi_app():
    from typing import Annotated

    from fastapi import Depends, FastAPI
    from sqlalchemy import create_engine, text
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
    from sqlalchemy.orm import Session

    from redbolt.asyncio.sqlalchemy import hold_until_commit as async_hold
    from redbolt.sqlalchemy import hold_until_commit

    app = FastAPI()
    engine = create_engine(sqlalchemy_url(DATABASE))
    async_engine = create_async_engine(sqlalchemy_url(DATABASE, is_async=True))

    def open_session():
        with Session(engine) as session:
            yield session
            session.commit()

    async def open_async_session():
        async with AsyncSession(async_engine) as session, session.begin():
            yield session

    @app.post("/fastapi-sync/{style}/{fault}")
    def buy(style: str, fault: str, session: Annotated[Session, Depends(open_session)]):
        lock = new_lock(redbolt)
        with lock if style == "with" else nullcontext(hold_until_commit(lock, session)):
            for statement in sale_statements(session.scalar(text(READ)), fault):
                session.execute(text(statement))
        render(fault)

    @app.post("/fastapi-async/{style}/{fault}")
    async def buy_async(
        style: str, fault: str, session: Annotated[AsyncSession, Depends(open_async_session)]
    ):
        lock = new_lock(redbolt.asyncio)
        async with lock if style == "with" else nullcontext(await async_hold(lock, session)):
            for statement in await asyncio.to_thread(
                sale_statements, await session.scalar(text(READ)), fault
            ):
                await session.execute(text(statement))
        await asyncio.to_thread(render, fault)

    return app
