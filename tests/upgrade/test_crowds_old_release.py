"""During a rolling upgrade, workers that race and workers that take turns share a crowded redis-py lock."""

import subprocess
import sys
from contextlib import ExitStack

import pytest

import redbolt
from tests.support import forked, old_release
from tests.support.clients import eventually

pytestmark = [pytest.mark.gate, pytest.mark.optional, pytest.mark.slow]  # needs git

RELEASE = "0.10.1"
SALES_EACH = 10

WORKER_PROGRAM = """
import asyncio, os, sys
import redis, redis.asyncio, redbolt.compat
url, api, name = sys.argv[1:]
redbolt.compat.install()
client = redis.Redis.from_url(url, socket_timeout=60)
client.hset("packages", name, os.path.dirname(redbolt.__file__))

def sell():
    total = int(client.get("total") or 0)  # two holders at a time would lose an update
    client.hincrby("sales", name)
    client.set("total", total + 1)

async def sell_in_task():
    async with redis.asyncio.Redis.from_url(url, socket_timeout=60) as async_client:
        while not client.exists("stop"):
            async with async_client.lock("name", 600):
                sell()

if api == "tasks":
    asyncio.run(sell_in_task())
while not client.exists("stop"):
    with client.lock("name", 600):
        sell()
"""


def test_old_and_new_workers_exclude_each_other_and_all_make_progress(valkey, contenders, api, forced_engine):
    client = contenders.client
    old_names = ["old 1", "old 2"]
    new_names = ["new 1", "new 2", "new 3"]

    def have_new_workers_joined():
        contenders.acquire()
        return contenders.calls("zadd") >= len(new_names) and client.hlen("packages") == len(workers)

    def have_all_sold():
        return all(int(sales or 0) >= SALES_EACH for sales in client.hmget("sales", old_names + new_names))

    with ExitStack() as stack:
        workers = []
        for name in old_names + new_names:
            arguments = "-c", WORKER_PROGRAM, valkey.url, api, name
            if name in old_names:
                worker = old_release.start(*arguments, release=RELEASE)
            else:
                worker = forked.Popen([sys.executable, *arguments], stdin=subprocess.DEVNULL)
            workers.append(stack.enter_context(worker))
            stack.callback(worker.kill)

        eventually(have_new_workers_joined, 60, "the new workers have seen a crowd")
        contenders.release()
        eventually(have_all_sold, 60, "each worker has had the lock several times")
        client.set("stop", "")
        assert [worker.wait() for worker in workers] == [0] * len(workers)

    assert int(client.get("total")) == sum(map(int, client.hvals("sales")))
    assert all(client.ttl(key) != -1 for key in client.keys("redbolt_queue:*"))
    assert client.hget("packages", "old 1").decode() == str(old_release.source(RELEASE) / "redbolt")
    assert client.hget("packages", "new 1").decode() == redbolt.__path__[0]
