"""The tests that ``python -m tests.long.windows`` runs on Windows. None depends on the machine's speed."""

import asyncio
import importlib
import os
import pkgutil
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

import redbolt
import redbolt.asyncio
from redbolt._base import clock
from redbolt.compat.redis_py import Lock as CompatLock
from redbolt.local import LocalNodes

URLS = os.environ["SERVERS"].split()
URL = URLS[0]
LONG_TIMEOUT = {"node_timeout": 60}
client = redis.Redis.from_url(URL, socket_timeout=60)


def eventually(condition):
    while not condition():  # pytest-timeout sets the limit
        time.sleep(0.01)


@pytest.mark.parametrize("kind", ["Lock", "ReentrantLock", "FairLock", "FencedLock", "RedLock"])
def test_threads_exclude_each_other(kind):
    def add(_):
        with getattr(redbolt, kind)(URLS if kind == "RedLock" else client, f"lock:{kind}", **LONG_TIMEOUT):
            client.set(kind, int(client.get(kind) or 0) + 1)

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(add, range(40)))
    assert (sys.platform, redbolt.engine().name, client.get(kind)) == ("win32", "pure", b"40")


@pytest.mark.parametrize("new_loop", [asyncio.ProactorEventLoop, asyncio.SelectorEventLoop])
def test_tasks_exclude_each_other_and_leave_no_thread(new_loop):
    async def add():
        async with redbolt.asyncio.Lock(URL, "lock:tasks", **LONG_TIMEOUT).transaction(
            new_loop.__name__
        ) as tx:
            tx[new_loop.__name__] = int(tx[new_loop.__name__] or 0) + 1

    async def run_tasks():
        await asyncio.gather(*(add() for _ in range(40)))

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(run_tasks())
    assert client.get(new_loop.__name__) == b"40"
    eventually(lambda: "redbolt-watcher" not in [thread.name for thread in threading.enumerate()])


@pytest.mark.parametrize("api", [redbolt, redbolt.asyncio])
def test_a_waiter_gets_the_lock_of_another_client(api):
    holder = client.lock(f"lock:{api.__name__}", timeout=600)
    assert holder.acquire()
    lock = api.Lock(f"{URL}?client_name={holder.name}", holder.name, 600, thread_local=False, **LONG_TIMEOUT)
    with ThreadPoolExecutor() as threads:
        waiter = threads.submit(lock.acquire if api is redbolt else lambda: asyncio.run(lock.acquire()))
        eventually(
            lambda: any("t" in one["flags"] and one["name"] == holder.name for one in client.client_list())
        )
        holder.release()
        assert waiter.result()
    assert client.delete(holder.name)


def test_a_lease_is_renewed_and_its_loss_is_reported():
    lost = threading.Event()
    lock = redbolt.Lock(URL, "lock:renewed", 600, renew=True, on_lost=lambda *_: lost.set(), **LONG_TIMEOUT)
    assert lock.acquire()
    assert lock.holder().place.startswith("checks.py:")
    client.expire("lock:renewed", 300)
    clock.set_offset_ns(250 * 10**9)
    eventually(lambda: client.ttl("lock:renewed") > 300)
    client.delete("lock:renewed")
    clock.set_offset_ns(500 * 10**9)
    assert lost.wait(60)


def test_a_killed_connection_is_replaced():
    lock = redbolt.Lock(URL, "lock:killed", 600, **LONG_TIMEOUT)
    for _ in range(2):
        with lock:
            assert client.exists("lock:killed")
        assert client.client_kill_filter(_type="normal", skipme=True)


def test_refused_connection_is_reported_in_the_error_message():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"redis://127.0.0.1:{closed.getsockname()[1]}"
        with pytest.raises(redbolt.NodesUnavailable, match="refused"):
            redbolt.Lock(url, "lock", **LONG_TIMEOUT).acquire(blocking=False)
        with pytest.raises(redis.ConnectionError, match=r"Error 10061 connecting to .*refused"):
            CompatLock(redis.Redis.from_url(url), "lock").acquire()
        with pytest.raises(redbolt.NodesUnavailable, match="refused"):
            asyncio.run(redbolt.asyncio.Lock(url, "lock", **LONG_TIMEOUT).acquire(blocking=False))


def test_stock_and_rate_limiter_enforce_their_limits():
    stock = redbolt.Stock(URL, prefix="stock:", **LONG_TIMEOUT)
    stock.add({"chair": 1})
    stock.take({"chair": 1}, id="first")
    with pytest.raises(redbolt.OutOfStock):
        asyncio.run(
            redbolt.asyncio.Stock(URL, prefix="stock:", **LONG_TIMEOUT).take({"chair": 1}, id="second")
        )
    limiter = redbolt.RateLimiter(URL, "rate", "2/600s", **LONG_TIMEOUT)
    assert [bool(limiter.acquire(blocking=False)) for _ in range(3)] == [True, True, False]


def test_locked_once_and_idempotent_decorators_work():
    runs = []
    assert redbolt.locked(URL, "lock:call", **LONG_TIMEOUT)(lambda: client.exists("lock:call"))()
    job = redbolt.once(URL, "job", every=600, **LONG_TIMEOUT)(lambda: runs.append("job"))
    call = redbolt.idempotent(URL, "call", **LONG_TIMEOUT)(lambda: runs.append("call"))
    job(), job(), call(), call()
    redbolt.once(URL, "cron", cron="* * * * *", tz="Asia/Shanghai", **LONG_TIMEOUT)(
        lambda: runs.append("cron")
    )()
    assert runs == ["job", "call", "cron"]


def test_each_module_imports_or_names_its_missing_extra():
    # These frameworks have no extras, so their integration modules may fail to import without an install
    # hint.
    frameworks = "PyInstaller", "django", "sqlalchemy"
    for module in pkgutil.walk_packages(redbolt.__path__, "redbolt."):
        try:
            importlib.import_module(module.name)
        except ModuleNotFoundError as error:
            if error.name not in frameworks and "pip install" not in str(error):
                raise
    assert {"redbolt._cli.commands", "redbolt.pytest_plugin"} < sys.modules.keys()


def test_posix_only_features_fail_with_a_clear_message():
    command = sys.executable, "-m", "redbolt", "run", "--node", URL, "lock:run", "--", "python"
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 1
    assert result.stderr.startswith("redbolt: `redbolt run` does not work on Windows")
    with pytest.raises(NotImplementedError, match="a local server does not work on Windows"):
        LocalNodes().__enter__()
    with pytest.raises(ValueError, match="unix sockets do not work on Windows"):
        redbolt.Node(path="redis.sock")
