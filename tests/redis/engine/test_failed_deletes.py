"""A release or undo that gets an error reply is retried, and the retry harms no later acquisition."""

from __future__ import annotations

import asyncio
import itertools
import threading
from collections.abc import Iterator

import pytest
import redis
import redis.asyncio

import redbolt
import redbolt.asyncio
from redbolt._redis.engine import Settings
from redbolt._redis.protocol.commands import EXTEND, HAND_OFF, RELEASE
from redbolt._redis.protocol.quorum import FAULT, GRANTED, YES
from redbolt.compat import redis_py
from redbolt.local import LocalNode
from tests.support.actors import APIS, NODE_TIMEOUT
from tests.support.clients import SLACK, Client, eventually, raw
from tests.support.leases import wait_for_replies
from tests.support.requests import KEY, TOKEN, InBackground, attempt, node_votes, send_request, warmed_up
from tests.support.resp import command, error, reply_length
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import Argv

LOADING = "LOADING Valkey is loading the dataset in memory"
TIMED_OUT = "ERR Connection timed out"
TRANSIENT_ERRORS = [
    LOADING,
    "BUSY Valkey is busy running a script",
    "MISCONF Errors writing to the AOF file",
    "TRYAGAIN Multiple keys request during rehashing of slot",
    "CLUSTERDOWN The cluster is down",
    "MASTERDOWN Link with MASTER is down",
    "READONLY You can't write against a read only replica.",
    TIMED_OUT,
    "ERR the words of some other proxy",
]
LOCKS = {
    "Lock": lambda api, url, **options: api.Lock(url, "name", 30, **options),
    "RedLock": lambda api, url, **options: api.RedLock([url], "name", 30, **options),
    "ReentrantLock": lambda api, url, **options: api.ReentrantLock(url, "name", 30, **options),
    "FairLock": lambda api, url, **options: api.FairLock(url, "name", 30, **options),
    "read": lambda api, url, **options: api.ReadWriteLock(url, "name", 30, **options).read,
    "write": lambda api, url, **options: api.ReadWriteLock(url, "name", 30, **options).write,
    "Semaphore": lambda api, url, **options: api.Semaphore(url, "name", permits=1, timeout=30, **options),
}


class ErrorProxy(ScriptedNode):
    """Forwards commands to a server, or answers with ``error`` while that is set.

    Attributes:
        executes: how many more commands the server gets although they are answered with the error.
        failed: the commands that were answered with the error.
    """

    def __init__(self, server: LocalNode) -> None:
        self.error = ""
        self.executes = 0
        self.failed: list[Argv] = []
        self._client = Client(server)
        self._lock = threading.Lock()
        super().__init__(answer=self._forward)

    def _forward(self, argv: Argv) -> bytes:
        with self._lock:
            text = "" if argv[0] == b"PING" else self.error
            if not text:
                return self._execute(argv)
            if self.executes:
                data = self._execute(argv)
                if data.startswith(b"-"):  # such as NOSCRIPT
                    return data
                self.executes -= 1
            self.failed.append(argv)
            return error(text)

    def _execute(self, argv: Argv) -> bytes:
        self._client.socket.sendall(command(*argv))
        data = b""
        while not data or reply_length(data) is None:
            data += self._client.read()
        return data

    def wait_for_retries(self, count: int = 2) -> None:
        """Wait until ``count`` more commands have failed."""
        before = len(self.failed)
        eventually(lambda: len(self.failed) >= before + count, what="the delete is repeated")

    def close(self) -> None:
        super().close()
        self._client.socket.close()


@pytest.fixture
def error_proxy(valkey: LocalNode) -> Iterator[ErrorProxy]:
    with ErrorProxy(valkey) as error_proxy:
        yield error_proxy


@pytest.mark.parametrize("text", TRANSIENT_ERRORS, ids=lambda text: text[:12])
def test_failed_delete_is_retried_until_it_succeeds(make, valkey, error_proxy, text) -> None:
    lock = make(error_proxy.url)
    assert lock.acquire(blocking=False)
    error_proxy.error = text
    with pytest.raises(redbolt.ReleaseUnconfirmed):
        lock.release()
    error_proxy.wait_for_retries()
    assert raw(valkey, "EXISTS", KEY)
    error_proxy.error = ""
    eventually(lambda: not raw(valkey, "EXISTS", KEY))
    lock.release()  # does not raise LockLost, because our own retry deleted the token


def test_a_release_reaches_a_server_that_was_busy_with_a_script(make, valkey) -> None:
    def is_busy() -> bool:
        try:
            raw(valkey, "EXISTS", KEY)
        except Exception as problem:
            return "BUSY" in str(problem)
        return False

    raw(valkey, "CONFIG", "SET", "lua-time-limit", 10)
    lock = make(valkey.url)
    assert lock.acquire(blocking=False)
    with Client(valkey) as looping:
        looping.socket.sendall(command("EVAL", "while true do end", 0))
        try:
            eventually(is_busy)
            with pytest.raises(redbolt.ReleaseUnconfirmed, match="BUSY"):
                lock.release()
        finally:
            raw(valkey, "SCRIPT", "KILL")
            eventually(lambda: not is_busy())
            raw(valkey, "CONFIG", "SET", "lua-time-limit", 5000)
    eventually(lambda: not raw(valkey, "EXISTS", KEY))


@pytest.mark.parametrize("mode", APIS)
@pytest.mark.parametrize("operation", ["attempt", "release"])
@pytest.mark.parametrize("lock_type", LOCKS)
@pytest.mark.heavy
def test_failed_undo_is_retried_for_each_lock_type(
    engine_kind, valkey, error_proxy, lock_type, operation, mode
) -> None:
    """The retry happens although the program makes no further call and its event loop has ended."""
    api = redbolt if mode == "threads" else redbolt.asyncio
    options = {"engine": engine_kind, "node_timeout": NODE_TIMEOUT}
    other = LOCKS["write" if lock_type == "read" else lock_type](redbolt, valkey.url, **options)
    with other:
        pass  # loads the scripts into the server's cache

    async def result(value):
        return value if mode == "threads" else await value

    async def main() -> None:
        lock = LOCKS[lock_type](api, error_proxy.url, **options)
        if operation == "attempt":
            error_proxy.error, error_proxy.executes = TIMED_OUT, 1
            with pytest.raises(redbolt.NodesUnavailable):
                await result(lock.acquire(blocking=False))
        else:
            assert await result(lock.acquire(blocking=False))
            error_proxy.error = LOADING
            with pytest.raises(redbolt.ReleaseUnconfirmed):
                await result(lock.release())

    asyncio.run(main())
    error_proxy.wait_for_retries()
    assert not other.acquire(blocking=False)
    error_proxy.error = ""
    eventually(lambda: other.acquire(blocking=False))
    other.release()


def test_failed_release_is_retried_for_a_minute_with_backoff(engine_of, error_proxy, clock) -> None:
    engine = engine_of(error_proxy.url)
    error_proxy.error = LOADING
    assert node_votes(send_request(engine, RELEASE, TOKEN)) == [FAULT]
    error_proxy.wait_for_retries(3)
    times = [command.at for command in error_proxy.received()]
    assert min(later - earlier for earlier, later in itertools.pairwise(times)) > 0.09
    clock(45)
    for _ in range(2):
        error_proxy.wait_for_retries(1)
        assert engine.pending(TOKEN)
        assert engine.idle_since_ns() is None
    clock(16)
    wait_for_replies(engine)


@pytest.mark.parametrize("text", ["NOPERM this user has no permissions", "MOVED 1 127.0.0.1:1"])
def test_delete_is_not_retried_after_a_permanent_error(engine_of, error_proxy, text) -> None:
    engine = engine_of(error_proxy.url)
    error_proxy.error = LOADING
    assert node_votes(send_request(engine, RELEASE, TOKEN)) == [FAULT]
    error_proxy.wait_for_retries()
    error_proxy.error = text
    wait_for_replies(engine)


def test_undo_of_a_rejected_attempt_is_not_retried(engine_of, error_proxy) -> None:
    """Retrying would make a busy program accumulate thousands of undos while its server is loading."""
    engine = engine_of(error_proxy.url)
    error_proxy.error = LOADING
    assert node_votes(attempt(engine, lease=60)) == [FAULT]
    wait_for_replies(engine)
    assert [argv[0] for argv in error_proxy.failed] == [b"SET", b"EVAL"]


def test_an_attempt_that_a_proxy_answers_with_an_error_is_undone(engine_kind, valkey) -> None:
    """The server executes the attempt, but the proxy's error causes a fallback to the next variant. That
    variant is refused because of the first write, which must still be undone.
    """

    class SingleErrorProxy(ErrorProxy):
        def _forward(self, argv: Argv) -> bytes:
            self.error = "ERR the words of some proxy" if self.executes and KEY in argv else ""
            return super()._forward(argv)

    with SingleErrorProxy(valkey) as error_proxy:
        with redbolt.ReentrantLock(error_proxy.url, "name", engine=engine_kind, node_timeout=NODE_TIMEOUT):
            pass  # from now on, the connection sends the script's digest
        error_proxy.executes = 1
        assert not redbolt.ReentrantLock(
            error_proxy.url, "name", engine=engine_kind, node_timeout=NODE_TIMEOUT
        ).acquire(blocking=False)
        eventually(lambda: not raw(valkey, "EXISTS", KEY))


def test_proxy_timeout_error_is_not_treated_as_an_unknown_command(engine_of, error_proxy) -> None:
    """Falling back to the next variant could execute the command a second time."""
    engine = warmed_up(engine_of(error_proxy.url), EXTEND)
    error_proxy.error = TIMED_OUT
    assert node_votes(send_request(engine, EXTEND, TOKEN, b"1000")) == [FAULT]
    assert node_votes(send_request(engine, EXTEND, TOKEN, b"1000")) == [FAULT]
    assert [argv[0] for argv in error_proxy.failed] == [b"SET", b"SET"]


# ---- later writes of the same token ----


class DeleteErrorProxy(ErrorProxy):
    """An `ErrorProxy` that fails only deletes, and always forwards SET and PING."""

    def _forward(self, argv: Argv) -> bytes:
        if argv[0] in (b"SET", b"PING"):
            with self._lock:
                return self._execute(argv)
        return super()._forward(argv)


@pytest.mark.every_case
def test_requests_for_a_token_fail_on_a_node_until_its_retried_delete_succeeds(engine_of, valkey) -> None:
    with DeleteErrorProxy(valkey) as error_proxy:
        engine = engine_of(error_proxy.url)
        error_proxy.error = LOADING
        assert node_votes(send_request(engine, RELEASE, TOKEN)) == [FAULT]
        for _ in range(3):
            assert node_votes(attempt(engine)) == [FAULT]
            raw(valkey, "SET", KEY, TOKEN)
            assert node_votes(send_request(engine, EXTEND, TOKEN, b"60000")) == [FAULT]
            raw(valkey, "DEL", KEY)
            error_proxy.wait_for_retries(1)
        assert node_votes(attempt(engine, b"other")) == [YES]
        error_proxy.error = ""
        wait_for_replies(engine)
        assert node_votes(attempt(engine)) == [YES]


def test_retried_delete_spares_a_later_acquisition_with_the_same_token(make, engine_of, valkey) -> None:
    with DeleteErrorProxy(valkey) as error_proxy:
        first, second = make(error_proxy.url), make(error_proxy.url)
        assert first.acquire(blocking=False, token="mine")
        error_proxy.error = LOADING
        with pytest.raises(redbolt.ReleaseUnconfirmed):
            first.release()
        raw(valkey, "DEL", KEY)
        waiting = InBackground(lambda: second.acquire(token="mine", blocking_timeout=10 * SLACK))
        error_proxy.wait_for_retries()
        error_proxy.error = ""
        assert waiting.result()
        wait_for_replies(engine_of(error_proxy.url), b"mine")
        assert raw(valkey, "GET", KEY) == b"mine"
        second.release()


def test_the_failed_undo_of_a_hand_off_is_pending_for_both_tokens(engine_of, valkey, error_proxy) -> None:
    engine = engine_of(error_proxy.url)
    error_proxy.error = TIMED_OUT
    settings = Settings(60_000, 1, 0, int(NODE_TIMEOUT * 1e9), HAND_OFF)
    assert not engine.attempt(engine.votes(), KEY, b"next", settings, (TOKEN,))
    eventually(lambda: engine.pending(b"next") and len(error_proxy.failed) > 2, what="the undo is repeated")
    assert engine.pending(TOKEN)
    error_proxy.error = ""
    wait_for_replies(engine)
    assert attempt(engine).verdict == GRANTED


def test_successful_release_cancels_the_background_retry(engine_of, error_proxy) -> None:
    engine = engine_of(error_proxy.url)
    error_proxy.error = LOADING
    assert node_votes(send_request(engine, RELEASE, TOKEN)) == [FAULT]
    error_proxy.error = ""
    assert node_votes(send_request(engine, RELEASE, TOKEN)) == [YES]
    assert not engine.pending(TOKEN) or error_proxy.received("EVAL")  # or the retry was already sent


@pytest.mark.parametrize("mode", APIS)
def test_redis_py_compatible_lock_can_retry_a_rejected_release(
    engine_kind, valkey, error_proxy, mode
) -> None:
    """The second release succeeds, as it does in redis-py, which has no background retry."""

    async def result(value):
        return value if mode == "threads" else await value

    async def main() -> None:
        client = (redis if mode == "threads" else redis.asyncio).Redis.from_url(error_proxy.url)
        kind = redis_py.Lock if mode == "threads" else redis_py.AsyncLock
        lock = kind(client, "name", timeout=30, engine=engine_kind)
        assert await result(lock.acquire())
        error_proxy.error = LOADING
        with pytest.raises(redis.BusyLoadingError):
            await result(lock.release())
        error_proxy.error = ""
        eventually(lambda: not raw(valkey, "EXISTS", KEY))
        await result(lock.release())

    asyncio.run(main())
