"""A request calls an idempotent function, and its web framework then commits or rolls back."""
# ruff: noqa: F811

import subprocess
import sys
from typing import Annotated

import flask
import httpx
import pytest
from fastapi import Depends, FastAPI, HTTPException, Response
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import redbolt
import redbolt.asyncio
from tests.services.jobs.orders import add, engine, in_event_loop, shop  # noqa: F401
from tests.support.databases import mariadb, postgresql  # noqa: F401
from tests.support.docs import ROOT

# The first request for order "a" fails after the call. Each request is repeated.
PATHS = ["/a?fails=1", "/a", "/b", "/b"]
STATUSES = [503, 409, 200, 200]


def test_flask_sqlalchemy(forced_engine, shop, engine):
    app = flask.Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = engine.url
    db = SQLAlchemy(app)
    app.register_error_handler(redbolt.ResultUnavailable, lambda _: ("", 409))

    @redbolt.idempotent(shop.url, "order:{order_id}")
    def place_order(order_id):
        add(db.session)
        return order_id

    @app.post("/<order_id>")
    def view(order_id):
        assert place_order(order_id) == place_order(order_id)
        if "fails" in flask.request.args:
            flask.abort(503)
        db.session.commit()
        return ""

    statuses = [app.test_client().post(path).status_code for path in PATHS]
    with app.app_context():
        db.engine.dispose()
    assert (statuses, shop.order_count()) == (STATUSES, 2)


def add_sync_route(app, url, engine):
    def get_session():
        with Session(engine) as session, session.begin():
            yield session

    @redbolt.idempotent(url, "order:{order_id}")
    def place_order(session, order_id):
        add(session)

    @app.post("/{order_id}")
    def view(order_id: str, session: Annotated[Session, Depends(get_session)], fails: bool = False):
        place_order(session, order_id)
        if fails:
            raise HTTPException(503)


def add_async_route(app, url, engine):
    async def get_session():
        async with AsyncSession(engine) as session, session.begin():
            yield session

    @redbolt.idempotent(url, "order:{order_id}")
    async def place_order(session, order_id):
        add(session)

    @app.post("/{order_id}")
    async def view(
        order_id: str, session: Annotated[AsyncSession, Depends(get_session)], fails: bool = False
    ):
        await place_order(session, order_id)
        if fails:
            raise HTTPException(503)


@pytest.mark.parametrize("kind", ["sync", "async"])
@in_event_loop
async def test_fastapi(forced_engine, shop, engine, kind):
    def conflict(*_):
        return Response(status_code=409)

    app = FastAPI(exception_handlers={redbolt.ResultUnavailable: conflict})
    async_engine = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))
    if kind == "sync":
        add_sync_route(app, shop.url, engine)
    else:
        add_async_route(app, shop.url, async_engine)

    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop.test") as client:
        statuses = [(await client.post(path)).status_code for path in PATHS]
    await async_engine.dispose()
    await redbolt.asyncio.close()
    assert (statuses, shop.order_count()) == (STATUSES, 2)


GEVENT_PROGRAM = """
from gevent import monkey
monkey.patch_all()

import sys
import gevent
from sqlalchemy import create_engine
from sqlalchemy.orm import Session
from tests.services.jobs.orders import add, redbolt

url, database = sys.argv[1:]
engine = create_engine(database)

@redbolt.idempotent(url, "order:{number}")
def place_order(session, number):
    if number % 3:
        add(session)
    gevent.idle()

def request(number):
    try:
        with Session(engine) as session:
            place_order(session, number)
            gevent.idle()
            if number % 3 == 1:
                session.commit()
        return "ok"
    except redbolt.ResultUnavailable:
        return "void"

requests = [gevent.spawn(request, number) for number in [*range(6), *range(6)]]
answers = [each.get() for each in requests]
print([sorted(answers[number::6]) for number in range(6)])
"""


@pytest.mark.slow
@pytest.mark.optional
@pytest.mark.parametrize("engine", ["postgresql", "mariadb"], indirect=True)
def test_greenlets_follow_only_their_own_session(shop, engine):
    command = [
        sys.executable,
        "-c",
        GEVENT_PROGRAM,
        shop.url,
        engine.url.render_as_string(hide_password=False),
    ]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=100, check=False)
    assert done.stderr == ""
    assert done.stdout.strip() == str([["ok", "ok"], ["ok", "ok"], ["ok", "void"]] * 2)
    assert shop.order_count() == 3
