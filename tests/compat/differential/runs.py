"""Runs a seeded sequence of lock calls, one of them during a fault, and records what the program sees."""

import asyncio
import random
import threading
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import NamedTuple

import pytest

import redbolt
from tests.compat.differential import clients
from tests.compat.differential.faults import FAULTS, SILENT
from tests.compat.differential.servers import ask, tell
from tests.compat.sides import Blocking, Side
from tests.support.clients import LONG_NODE_TIMEOUT, SLACK, eventually
from tests.support.resp import NIL, reply
from tests.support.timing_checks import TimingFailure

NAME = "order:17"
RIVAL = "rival"
HANGING = 9 * SLACK  # seconds without a retry, after which a call counts as ignoring its timeout
IDLE = 0.01  # seconds after which a loop or an engine notices that a connection was closed
CALLS = {"acquire": (), "release": (), "extend": (100,), "reacquire": (), "owned": (), "locked": ()}


class Case(NamedTuple):
    """One sequence.

    Attributes:
        call: the method that is called during the fault.
        retries: the fault ends before this retry of the client, or else after the call. 0: before the call.
        key: "taken" by a rival or "expired" just before the fault, or "untouched".
        has_long_backoff: whether the last backoff of a release leaves time for redbolt's background work.
        timeout: the client's timeout in seconds, if it has one.
        seed: chooses the calls before and after the fault.
        awaits_release: whether redbolt has to delete the key after the fault.
        outlasts_limit: whether a silence is longer than redbolt waits for a client without a timeout.
        token: the token of the acquire during the fault; None: the lock makes one up.
    """

    client: str
    options: str
    fault: str
    call: str
    retries: int = 1
    key: str = "untouched"
    has_long_backoff: bool = False
    library: str = "redis"
    api: str = "threads"
    timeout: float = LONG_NODE_TIMEOUT
    seed: int = 0
    awaits_release: bool = False
    outlasts_limit: bool = False
    token: str | None = None

    def __str__(self):
        return "-".join(str(field) for field in self if not isinstance(field, bool | None))


class Record(NamedTuple):
    """The results, or the names of the errors. ``holder`` is who has the key when the fault has ended."""

    before: list
    result: object
    holder: str
    after: list


def is_outage(result):
    return isinstance(result, str) and not result.startswith("Lock")


def record(case, servers, way, engine_kind):
    """Run a case by "library" alone, after "install", or with the "compat" classes."""
    with pytest.MonkeyPatch.context() as patch, servers.new_addresses(), ExitStack() as stack:
        stack.callback(redbolt.close)
        side = stack.enter_context(closing(Side(case.api, way, case.library)))
        patch.setenv("REDBOLT_ENGINE", engine_kind)
        clients.replace_defaults(side, case, servers, patch)
        if case.outlasts_limit:
            patch.setattr("redbolt.compat.redis_py._route._DEFAULT_TIMEOUT", case.timeout)
        run = Run(case, servers, side)
        if way != "library":
            assert redbolt.engine(run.lock.inner).name == engine_kind
        return run.record()


class Run:
    def __init__(self, case, servers, side):
        self.case = case
        self.servers = servers
        self.side = side
        self.is_ours = side.way != "library"
        self.client = side.keep(clients.connect(side, case, servers))
        make_lock = side.ours if self.is_ours else side.theirs
        self.lock = make_lock(self.client, NAME, timeout=600, blocking=False)
        self.fault = ExitStack()
        self.retries = 0

    def record(self):
        choose = random.Random(self.case.seed).choices
        before = self.prepare(choose(list(CALLS), k=4))
        result = self.call_during_fault()

        is_in_doubt = is_outage(result) and self.case.call in ("acquire", "release")
        if self.is_ours and self.case.call == "acquire" and result is not True:
            eventually(self.is_given_up, 10, "the failed acquire is undone")
        if self.is_ours and self.case.awaits_release:
            eventually(self.is_given_up, 10, "the failed release is carried out")
        holder = self.holder()
        if is_in_doubt and self.case.call == "release":  # it may be carried out at any time
            return Record(before, result, holder, [])

        if not self.reconnect():
            return Record(before, result, holder, [])
        after = [self.call(name) for name in ("owned", *choose(list(CALLS), k=4))]
        return Record(before, result, holder, after)

    def prepare(self, calls):
        """Open the connections and load the scripts, so that the fault meets the call's own command."""
        self.side.do(self.client.get(NAME))
        calls = ["acquire", "extend", "reacquire", "release", *calls]
        calls.append("release" if self.case.call == "acquire" else "acquire")
        results = [self.call(name) for name in calls]
        if self.case.key == "taken":
            tell(self.servers.primary, "SET", NAME, RIVAL)
        elif self.case.key == "expired":
            ask(self.servers.primary, "PEXPIRE", NAME, 0)
        return results

    def reconnect(self):
        """End the connections that the fault has broken, and let other commands replace the client's.

        Returns whether the client works again. A cluster client of redis-py 5 may never do so.
        """
        self.servers.proxy.heal_all()
        self.side.do(asyncio.sleep(IDLE))
        client = Blocking(self.client, self.side.do)
        return any(not is_outage(self.outcome(client.exists, NAME)) for _ in range(20))

    def call(self, name):
        return self.outcome(getattr(self.lock, name), *CALLS[name])

    def call_of_case(self):
        if self.case.token is None:
            return self.call(self.case.call)
        return self.outcome(partial(self.lock.acquire, token=self.case.token))

    def outcome(self, method, *arguments):
        try:
            return method(*arguments)
        except Exception as error:
            if not type(error).__module__.startswith(f"{self.case.library}."):
                raise
            # A full server hangs up at once, so it is a race whether a client reads the reason.
            return type(error).__name__.replace("MaxClientsReachedError", "ConnectionError")

    def call_during_fault(self):
        case = self.case
        is_limited = clients.has_timeout(self.side, self.client) or (self.is_ours and case.outlasts_limit)
        with closing(self.fault), pytest.MonkeyPatch.context() as patch:
            self.fault.enter_context(FAULTS[case.fault](self.servers))
            if case.retries == 0:
                self.fault.close()
            self.side.do(asyncio.sleep(IDLE))
            clients.before_each_retry(self.side, case, patch, self.note_retry)
            if case.fault not in SILENT:
                return self.call_of_case()

            rescue = threading.Timer(HANGING if is_limited else 2 * case.timeout, self.end_silence)
            rescue.start()
            try:
                return self.call_of_case()
            finally:
                rescue.cancel()
                rescue.join()

    def end_silence(self):
        self.fault.close()
        self.servers.proxy.heal_all()

    def note_retry(self):
        if threading.current_thread() is not threading.main_thread():
            return
        self.retries += 1
        if self.retries != self.case.retries:
            return
        self.fault.close()
        if self.is_ours and self.case.has_long_backoff and self.case.call == "release":
            with suppress(TimingFailure):
                eventually(lambda: self.holder() != "us", 0.6)

    def is_given_up(self):
        self.side.do(asyncio.sleep(0))
        return self.holder() != "us"

    def holder(self):
        return {NIL: "nobody", reply(RIVAL): RIVAL}.get(ask(self.servers.primary, "GET", NAME), "us")
