"""A Celery task is locked from the moment it is queued: the request acquires, and the worker resumes.

A token can be resumed only once. A retry or a second delivery therefore acquires the lock normally, and
checks whether the work is done. Another export may be queued between a failed run and its retry, but two
never run at once.

Run this file for a demonstration on a temporary server. To use your own server, set SHOP_REDIS to its URL,
and run ``celery -A celery_export worker``.
"""

import os
from contextlib import ExitStack

import redis
from celery import Celery
from celery.contrib.testing.worker import start_worker

import redbolt
from redbolt.local import LocalNodes

if __name__ == "__main__":
    demo = ExitStack()
    URL = demo.enter_context(LocalNodes())[0].url
else:
    URL = os.environ["SHOP_REDIS"]

app = Celery("shop", broker=URL)
client = redis.Redis.from_url(URL)
locker = redbolt.Locker(client)


def queue_export(account):
    token = locker.acquire(f"export:{account}", timeout=600, retry_times=1)
    if token is None:
        return False  # an export is already queued or running
    try:
        export.delay(account, token)
    except Exception:
        locker.release(f"export:{account}", token)
        raise
    return True


@app.task(
    acks_late=True,
    reject_on_worker_lost=True,
    default_retry_delay=10,
    max_retries=None,
    autoretry_for=(
        redbolt.LockTimeout,
        redbolt.NodesUnavailable,
        OSError,
        # `client` raises the following errors, none of which is an OSError.
        redis.ConnectionError,
        redis.TimeoutError,
        redis.ReadOnlyError,
    ),
)
def export(account, token):
    lock = redbolt.Lock(client, f"export:{account}", blocking=False)
    with ExitStack() as block:
        try:
            block.enter_context(lock.resume(token))
        except redbolt.LockNotOwned:
            block.enter_context(lock)
        if not client.exists(f"exported:{token}"):
            print("exporting", account)
            client.set(f"exported:{token}", 1, ex=86400)


def main() -> None:
    print("two requests:", [queue_export(17), queue_export(17)])
    with start_worker(app, perform_ping_check=False), redbolt.Lock(client, "export:17", blocking_timeout=30):
        print("the worker has released the lock")


if __name__ == "__main__":
    with demo:
        main()
