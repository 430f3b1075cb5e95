"""Sells stock from an SQL table in three correct ways, and shows how a lock inside the transaction oversells.

The three ways are in order of preference; see docs/stock-in-a-database.md.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from tempfile import TemporaryDirectory

from sqlalchemy import Engine, create_engine, text
from sqlalchemy.orm import Session

import redbolt
from redbolt.local import LocalNodes
from redbolt.sqlalchemy import hold_until_commit

CHAIRS = 20
BUYERS = 60


def sell_one(session: Session) -> bool:
    """Read the count, and write it back. This is safe only while other buyers are kept out."""
    available = session.scalar(text("SELECT available FROM chairs"))
    if available > 0:
        session.execute(text("UPDATE chairs SET available = :rest"), {"rest": available - 1})
    return available > 0


def render_page() -> None:
    """Simulate the work that a request does between its sale and its commit."""
    time.sleep(0.01)


def database_alone(engine: Engine, _: redbolt.Lock) -> bool:
    with engine.begin() as connection:
        result = connection.execute(text("UPDATE chairs SET available = available - 1 WHERE available > 0"))
        render_page()
    return result.rowcount == 1


def transaction_inside_the_lock(engine: Engine, lock: redbolt.Lock) -> bool:
    with lock, Session(engine) as session, session.begin():
        is_sold = sell_one(session)
        render_page()
    return is_sold


def lock_held_until_the_commit(engine: Engine, lock: redbolt.Lock) -> bool:
    with Session(engine) as session, session.begin():  # a framework would do this around the view
        hold_until_commit(lock, session)
        is_sold = sell_one(session)
        render_page()
    return is_sold


def lock_inside_the_transaction(engine: Engine, lock: redbolt.Lock) -> bool:
    """Wrong: the next buyer gets the lock before the commit, and reads the old count."""
    with Session(engine) as session, session.begin():
        with lock:
            is_sold = sell_one(session)
        render_page()
    return is_sold


def main() -> None:
    ways = (
        database_alone,
        transaction_inside_the_lock,
        lock_held_until_the_commit,
        lock_inside_the_transaction,
    )
    with LocalNodes() as nodes, TemporaryDirectory() as folder, ThreadPoolExecutor(8) as buyers:
        # A failed release is only logged, because the sale is committed by then.
        url = nodes[0].url
        lock = redbolt.Lock(url, "lock:item:chair", blocking_timeout=30, raise_on_release_error=False)
        for buy in ways:
            engine = create_engine(f"sqlite:///{folder}/{buy.__name__}.db?timeout=30")
            with engine.begin() as connection:
                connection.execute(text(f"CREATE TABLE chairs AS SELECT {CHAIRS} AS available"))

            sold = sum(buyers.map(buy, [engine] * BUYERS, [lock] * BUYERS))
            verdict = "oversold" if sold > CHAIRS else "exact"
            print(f"{buy.__name__.replace('_', ' ')}: {sold} of {CHAIRS} sold, {verdict}")
            engine.dispose()
        redbolt.close()


if __name__ == "__main__":
    main()
