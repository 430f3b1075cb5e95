"""Programs that exit while an SQLAlchemy transaction holds the lock "item"."""

import asyncio
import atexit

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

import redbolt
import redbolt.asyncio.sqlalchemy
import redbolt.sqlalchemy
from tests.support.programs import main

session = Session(sa.create_engine("sqlite://"))
async_session = AsyncSession()


def threads(url):
    redbolt.sqlalchemy.hold_until_commit(redbolt.Lock(url, "item"), session)
    session.execute(sa.text("SELECT 1"))


def tasks(url):
    lock = redbolt.asyncio.Lock(url, "item")
    asyncio.run(redbolt.asyncio.sqlalchemy.hold_until_commit(lock, async_session))


def commit_at_exit(url):
    atexit.register(session.commit)
    threads(url)


if __name__ == "__main__":
    main(globals())
