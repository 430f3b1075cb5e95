"""Uses SQL locks while the test limits the database connections, optionally under gevent or eventlet."""

import warnings

from tests.support.programs import main


def share(url, library, needs_both):
    """Hold a lock, and use others after the test has limited the process to one connection."""
    warnings.simplefilter("ignore")
    if library == "gevent":
        import gevent.monkey

        gevent.monkey.patch_all()
    elif library == "eventlet":
        import eventlet

        eventlet.monkey_patch()

    from concurrent.futures import ThreadPoolExecutor

    from redbolt.sql import Lock
    from tests.support.clients import eventually

    def use(number):
        with Lock(url, f"order {number}", blocking_timeout=20) as order:
            return order.owned()

    with Lock(url, "job", 600) as lock:
        database = lock._session_backend.database
        [grant] = database._held

        def renew():
            before_ns = grant.until_ns
            grant.due_ns = 0
            database._wake.set()
            eventually(lambda: grant.until_ns > before_ns, 20, "the lease is renewed")

        if needs_both:
            renew()
        print(database._caller_connection._idle_session.id, flush=True)
        input()

        with ThreadPoolExecutor(8) as pool:
            uses = pool.map(use, range(40))
            renew()
            assert all(uses)
        renew()
    assert not lock.locked()


if __name__ == "__main__":
    main({"share": share})
