"""A release or an undo that is answered with an error is repeated, and harms no later acquisition."""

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
from redbolt._engine import Settings
from redbolt._redis.commands import EXTEND, HAND_OFF, RELEASE
from redbolt._redis.quorum import FAULT, GRANTED, YES
from redbolt.compat import redis_py
from redbolt.local import LocalNode
from tests.support.actors import LIMIT, WAYS
from tests.support.clients import SLACK, Client, eventually, raw
from tests.support.leases import settled
from tests.support.requests import KEY, TOKEN, InBackground, ask, attempt, said, warmed_up
from tests.support.resp import command, error, reply_length
from tests.support.scripted import ScriptedNode
from tests.support.steps import Argv

LOADING = "LOADING Valkey is loading the dataset in memory"
TIMED_OUT = "ERR Connection timed out"
TRANSIENT = [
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


class Gate(ScriptedNode):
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
        super().__init__(answer=self._pass_on)

    def _pass_on(self, argv: Argv) -> bytes:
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

    def await_repeats(self, count: int = 2) -> None:
        """Wait until so many more commands have failed."""
        before = len(self.failed)
        eventually(lambda: len(self.failed) >= before + count, what="the delete is repeated")

    def close(self) -> None:
        super().close()
        self._client.socket.close()


@pytest.fixture
def gate(valkey: LocalNode) -> Iterator[Gate]:
    with Gate(valkey) as gate:
        yield gate


@pytest.mark.parametrize("text", TRANSIENT, ids=lambda text: text[:12])
def test_a_failed_delete_is_repeated_until_it_is_executed(make, valkey, gate, text) -> None:
    lock = make(gate.url)
    assert lock.acquire(blocking=False)
    gate.error = text
    with pytest.raises(redbolt.ReleaseUnconfirmed):
        lock.release()
    gate.await_repeats()
    assert raw(valkey, "EXISTS", KEY)
    gate.error = ""
    eventually(lambda: not raw(valkey, "EXISTS", KEY))
    lock.release()  # the token is gone, but the lock was not lost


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


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("what", ["attempt", "release"])
@pytest.mark.parametrize("lock_type", LOCKS)
def test_the_undo_of_each_type_of_lock_is_repeated(engine_kind, valkey, gate, lock_type, what, way) -> None:
    """The program does nothing afterwards, and its event loop has ended."""
    api = redbolt if way == "threads" else redbolt.asyncio
    options = {"engine": engine_kind, "node_timeout": LIMIT}
    other = LOCKS["write" if lock_type == "read" else lock_type](redbolt, valkey.url, **options)
    with other:
        pass  # the scripts are in the cache

    async def result(value):
        return value if way == "threads" else await value

    async def main() -> None:
        lock = LOCKS[lock_type](api, gate.url, **options)
        if what == "attempt":
            gate.error, gate.executes = TIMED_OUT, 1
            with pytest.raises(redbolt.NodesUnavailable):
                await result(lock.acquire(blocking=False))
        else:
            assert await result(lock.acquire(blocking=False))
            gate.error = LOADING
            with pytest.raises(redbolt.ReleaseUnconfirmed):
                await result(lock.release())

    asyncio.run(main())
    gate.await_repeats()
    assert not other.acquire(blocking=False)
    gate.error = ""
    eventually(lambda: other.acquire(blocking=False))
    other.release()


def test_a_release_is_repeated_for_a_minute_with_pauses(engine_of, gate, clock) -> None:
    engine = engine_of(gate.url)
    gate.error = LOADING
    assert said(ask(engine, RELEASE, TOKEN)) == [FAULT]
    gate.await_repeats(3)
    times = [one.at for one in gate.received()]
    assert min(later - earlier for earlier, later in itertools.pairwise(times)) > 0.09
    clock(45)
    for _ in range(2):
        gate.await_repeats(1)
        assert engine.pending(TOKEN)
        assert engine.idle_since_ns() is None
    clock(16)
    settled(engine)


@pytest.mark.parametrize("text", ["NOPERM this user has no permissions", "MOVED 1 127.0.0.1:1"])
def test_a_delete_that_cannot_succeed_is_not_repeated(engine_of, gate, text) -> None:
    engine = engine_of(gate.url)
    gate.error = LOADING
    assert said(ask(engine, RELEASE, TOKEN)) == [FAULT]
    gate.await_repeats()
    gate.error = text
    settled(engine)


def test_the_undo_of_a_rejected_attempt_is_not_repeated(engine_of, gate) -> None:
    """A busy program would otherwise collect thousands of them while its server loads."""
    engine = engine_of(gate.url)
    gate.error = LOADING
    assert said(attempt(engine, lease=60)) == [FAULT]
    settled(engine)
    assert [argv[0] for argv in gate.failed] == [b"SET", b"EVAL"]


def test_an_attempt_that_a_proxy_answers_with_an_error_is_undone(engine_kind, valkey) -> None:
    """The error is taken for an unknown command, and the next variant finds what the first one wrote."""

    class Once(Gate):
        def _pass_on(self, argv: Argv) -> bytes:
            self.error = "ERR the words of some proxy" if self.executes and KEY in argv else ""
            return super()._pass_on(argv)

    with Once(valkey) as gate:
        with redbolt.ReentrantLock(gate.url, "name", engine=engine_kind, node_timeout=LIMIT):
            pass  # from now on, the connection sends the script's digest
        gate.executes = 1
        assert not redbolt.ReentrantLock(gate.url, "name", engine=engine_kind, node_timeout=LIMIT).acquire(
            blocking=False
        )
        eventually(lambda: not raw(valkey, "EXISTS", KEY))


def test_a_timeout_of_a_proxy_is_no_missing_command(engine_of, gate) -> None:
    """The next variant would execute the command a second time."""
    engine = warmed_up(engine_of(gate.url), EXTEND)
    gate.error = TIMED_OUT
    assert said(ask(engine, EXTEND, TOKEN, b"1000")) == [FAULT]
    assert said(ask(engine, EXTEND, TOKEN, b"1000")) == [FAULT]
    assert [argv[0] for argv in gate.failed] == [b"SET", b"SET"]


# ---- later writes of the same token ----


class KeepsDeletes(Gate):
    """Only deletes get the error."""

    def _pass_on(self, argv: Argv) -> bytes:
        if argv[0] in (b"SET", b"PING"):
            with self._lock:
                return self._execute(argv)
        return super()._pass_on(argv)


@pytest.mark.every_case
def test_a_node_has_no_vote_on_a_token_until_its_failed_delete_is_done(engine_of, valkey) -> None:
    with KeepsDeletes(valkey) as gate:
        engine = engine_of(gate.url)
        gate.error = LOADING
        assert said(ask(engine, RELEASE, TOKEN)) == [FAULT]
        for _ in range(3):
            assert said(attempt(engine)) == [FAULT]
            raw(valkey, "SET", KEY, TOKEN)
            assert said(ask(engine, EXTEND, TOKEN, b"60000")) == [FAULT]
            raw(valkey, "DEL", KEY)
            gate.await_repeats(1)
        assert said(attempt(engine, b"other")) == [YES]
        gate.error = ""
        settled(engine)
        assert said(attempt(engine)) == [YES]


def test_a_repeated_delete_spares_a_later_acquisition_with_the_same_token(make, engine_of, valkey) -> None:
    with KeepsDeletes(valkey) as gate:
        first, second = make(gate.url), make(gate.url)
        assert first.acquire(blocking=False, token="mine")
        gate.error = LOADING
        with pytest.raises(redbolt.ReleaseUnconfirmed):
            first.release()
        raw(valkey, "DEL", KEY)
        waiting = InBackground(lambda: second.acquire(token="mine", blocking_timeout=10 * SLACK))
        gate.await_repeats()
        gate.error = ""
        assert waiting.result()
        settled(engine_of(gate.url), b"mine")
        assert raw(valkey, "GET", KEY) == b"mine"
        second.release()


def test_the_failed_undo_of_a_hand_off_is_pending_for_both_tokens(engine_of, valkey, gate) -> None:
    engine = engine_of(gate.url)
    gate.error = TIMED_OUT
    settings = Settings(60_000, 1, 0, int(LIMIT * 1e9), HAND_OFF)
    assert not engine.attempt(engine.votes(), KEY, b"next", settings, (TOKEN,))
    eventually(lambda: engine.pending(b"next") and len(gate.failed) > 2, what="the undo is repeated")
    assert engine.pending(TOKEN)
    gate.error = ""
    settled(engine)
    assert attempt(engine).verdict == GRANTED


def test_a_release_by_the_caller_takes_the_place_of_the_repeated_one(engine_of, gate) -> None:
    engine = engine_of(gate.url)
    gate.error = LOADING
    assert said(ask(engine, RELEASE, TOKEN)) == [FAULT]
    gate.error = ""
    assert said(ask(engine, RELEASE, TOKEN)) == [YES]
    assert not engine.pending(TOKEN) or gate.received("EVAL")  # unless the watchdog was quicker


@pytest.mark.parametrize("way", WAYS)
def test_a_compatible_lock_can_repeat_a_rejected_release(engine_kind, valkey, gate, way) -> None:
    """As in redis-py, where nothing has deleted the token in between."""

    async def result(value):
        return value if way == "threads" else await value

    async def main() -> None:
        client = (redis if way == "threads" else redis.asyncio).Redis.from_url(gate.url)
        kind = redis_py.Lock if way == "threads" else redis_py.AsyncLock
        lock = kind(client, "name", timeout=30, engine=engine_kind)
        assert await result(lock.acquire())
        gate.error = LOADING
        with pytest.raises(redis.BusyLoadingError):
            await result(lock.release())
        gate.error = ""
        eventually(lambda: not raw(valkey, "EXISTS", KEY))
        await result(lock.release())

    asyncio.run(main())
