"""One holder that uses three lock objects of one name. Each step is checked against the models.

Real time passes too, so a stall of the machine can end a short lease. A failure after a stall that
`StallMonitor` has seen ends the program without failing the test. Time inside redbolt excuses nothing, and
two holders always fail the test.
"""

import itertools
import time
from collections import Counter
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from math import inf

import pytest

import redbolt
from redbolt import LockLost, LockNotOwned
from redbolt._base.clock import now_ns
from tests.support.clients import SLACK
from tests.support.machine_stalls import ThreadTimestamp
from tests.system.conformance.lock_types import BY_NAME

from .model import Options, SessionModel

LAST_MOMENT = 0.1  # a lease with fewer seconds left is moved past its end, so that it ends during no call
MAX_JUMPS = 5  # for one wait, so that an hour does not take ten thousand renewals
POLL_INTERVAL = 0.0002
WITH_TRANSACTIONS = ("Lock", "ReentrantLock", "FencedLock", "MultiLock")
WITH_SEVERAL_LEASES = ("Semaphore", "read", "MultiLock")  # a new acquire does not replace the lost lease

_numbers = itertools.count()


def now():
    return now_ns() / 1e9


def members(lock):
    return getattr(lock, "locks", [lock])


@dataclass(eq=False)
class Entry:
    """An unreleased acquire through object ``index``. ``stack`` holds its ``with`` block, if it has one."""

    index: int
    stack: ExitStack | AsyncExitStack | None = None
    is_transaction: bool = False


@dataclass
class View:
    """What the holder sees. The validity ends between ``earliest`` and ``latest``, since reading takes time.
    ``renewed_lease`` is inf unless a lease is renewed.
    """

    held: bool
    left: float
    earliest: float
    latest: float
    count: int
    renewed_lease: float
    leases: list


class NewLease(Exception):
    """A nested acquire has noticed the loss, and has begun a new lease."""


class Program:
    """Attributes:
    retakes: after a loss, acquire the lock again at once, and skip the releases of the lost lease.
    users: the objects that have acquired or adopted the current lease.
    copies: on how many servers a RedLock's key has outlasted the last deletion.
    unsure_losses: losses of a RedLock's quorum that a renewal or an unconfirmed release may have reported.
    notified: how often each object's ``on_lost`` was called; ``must_notify`` and ``may_notify`` bound it.
    """

    def __init__(self, setting, lock_type, api, drawn, retakes):
        self.setting, self.backend, self.type = setting, setting.backend, lock_type
        self.name, self.is_async, self.retakes = f"order:{next(_numbers)}:", api == "tasks", retakes
        self.is_reentrant = "re-entry" in lock_type.features
        self.backend.use(lock_type)
        self.actor, self.other_actor = setting.actors[api][:2]
        self.options = [self._accepted(each, index) for index, each in enumerate(drawn)]
        self.locks = [self._new_lock(getattr(self.backend, api), each) for each in self.options]
        rival_type = BY_NAME["write"] if lock_type.name == "read" else lock_type
        self.rival = rival_type.new(self.backend.threads, self.backend, self.name)

        self.entries, self.users, self.view, self.sales = [], set(), None, 0
        self.steps = []
        self.notified, self.must_notify, self.may_notify = Counter(), Counter(), Counter()
        self.is_deleted = self.has_failed = False
        self.losses = self.unsure_losses = self.copies = 0
        self.shortest_validity = min(1, *(each.lease for each in self.options))
        self.began = ThreadTimestamp.now()
        setting.warnings.clear()

    def _accepted(self, drawn, index):
        """Drop the options that the manual rules out for this lock."""
        kept = {name: value for name, value in asdict(drawn).items() if name in self.backend.options}
        kept["on_lost"] = index if drawn.on_lost else None
        if self.is_reentrant or self.type.name in ("read", "write"):
            del kept["thread_local"]
        if not self.is_reentrant:
            kept.pop("confirm_reentry", None)

        options = Options(**kept)
        is_fixed = "renew" in kept and options.renewed_for < 0
        is_too_short = (options.max_hold or inf) < (options.timeout or 0)
        return replace(options, max_hold=None) if is_fixed or is_too_short else options

    def _new_lock(self, api, options):
        given = {name: value for name, value in asdict(options).items() if value != getattr(Options, name)}
        if options.on_lost is not None:
            given["on_lost"] = partial(self._on_lost, options.on_lost)
        return self.type.new(api, self.backend, self.name, blocking_timeout=5 * SLACK, **given)

    def _on_lost(self, index, lease, reason):
        if lease.key == self.name.encode():  # and not the second member of a MultiLock
            self.notified[index] += 1

    def run(self, step, *arguments):
        if self.has_failed:
            return
        self.steps.append((step.__name__, *arguments))
        try:
            step(self, *arguments)
            self._check()
        except BaseException as error:
            self.has_failed = True
            error.add_note(self._describe())
            if not isinstance(error, (AssertionError, redbolt.LockError)) or not self._has_stalled():
                raise
            self.setting.counts["ended by a stall"] += 1
            print(f"ended by a stall: {error!r}")

    def _describe(self):
        """Describe the program, because Hypothesis prints it only if the failure happens again."""
        callers = "tasks" if self.is_async else "threads"
        return f"{self.type.name} of {callers} with {self.options}, after {self.steps}"

    def _has_stalled(self):
        ended = ThreadTimestamp.now()
        self.setting.stalls.restart()
        running = self.setting.stalls.elapsed_without_stalls(self.began, ended)
        return ended.at - self.began.at - running > self.shortest_validity / 4

    def close(self):
        self.setting.counts["programs"] += 1
        try:
            self.run(Program._finish)
        finally:
            for entry in reversed(self.entries):
                with suppress(redbolt.LockError):
                    self._call_release(entry)
            self.backend.erase()

    # ---- steps ----

    def acquire(self, index, style):
        if not self.entries or self.is_reentrant:
            self._enter(index, style)
        elif not self.is_deleted and self.type.holders:
            assert self.actor.do(partial(self.locks[index].acquire, blocking=False)) is False

    def release(self, depth, elsewhere=False):
        if not self.entries:
            return
        entry = self.entries[-1 - depth % len(self.entries)]
        entry = self.entries[-1] if entry.is_transaction else entry  # a transaction ends last
        self.entries.remove(entry)
        with self._expecting("release", entry.index, may_miss_loss=not entry.is_transaction):
            self._call_release(entry, elsewhere)
            self.sales += entry.is_transaction
        if self.is_deleted and not self.entries and self.copies:
            self.is_deleted = False  # the token on one server is enough for a release
            self.unsure_losses += 1
            self.may_notify.update(self.users)
        elif self.is_deleted and not self.entries:
            assert not self.options[entry.index].confirm_release, "the release has not reported the loss"
            self._handle_loss()

    def extend(self, index, seconds, replace_ttl, elsewhere):
        if "extend" in self.type.features:
            index = self._holding(index)
            with self._expecting("extend", index, seconds, replace_ttl):
                call = partial(self.locks[index].extend, seconds, replace_ttl)
                assert self._actor_for(index, elsewhere).do(call)

    def reacquire(self, index, elsewhere):
        if "extend" in self.type.features:
            index = self._holding(index)
            with self._expecting("reacquire", index):
                for lock in members(self.locks[index]):
                    assert self._actor_for(index, elsewhere).do(lock.reacquire)

    def ask_owned(self, index):
        index = self._holding(index) if self.entries else index
        is_owner = bool(self.entries) and not self.is_deleted
        assert self.actor.do(members(self.locks[index])[0].owned) is is_owner
        if self.is_deleted:
            self._handle_loss()

    def hand_over(self, index):
        if "hand_over" not in self.type.features or any(entry.stack for entry in self.entries):
            return
        giver = self.locks[self._holding((index + 1) % 3)]
        with self._expecting("adopt", index, may_miss_loss=True):
            lease = self.actor.do(lambda: giver.lease.hand_over())
            assert not self.actor.do(lambda: giver.held)
            count, self.entries = len(self.entries), []
            self.users.add(index)
            self.other_actor.do(partial(self.locks[index].adopt, lease))
            self.actor, self.other_actor = self.other_actor, self.actor
            self.entries, self.users = [Entry(index) for _ in range(count)], {index}

    def wait(self, index, seconds):
        self._holding(index)
        landmarks = {"into the last second": self.least.end - 0.6, "past the end": self.least.end + 1}
        end = landmarks.get(seconds) or now() + seconds
        for _ in range(MAX_JUMPS):
            self._check()
            if not self.entries or now() >= end:
                return
            self._jump(self._next_jump(end - now()))

    def delete_key(self, index, servers):
        """Delete the key on that many of a RedLock's three servers. Any other lock loses its only key."""
        self._holding(index)
        self._check()
        if self.entries and self.type.needs == "quorum":
            self.copies = self.backend.erase_on(servers, self.view.leases[0])
            self.is_deleted |= self.copies < 2
        elif self.entries:
            self.is_deleted, self.sales = True, 0
            self.backend.erase()
            if self.backend.has_watches:
                self._wait_until(self.lost.is_set, "the holder's watch reports the loss")

    def _finish(self):
        while self.entries:
            self.release(0)
            self._check()
        assert self._is_free(), "the lock is not free after its last release"
        assert self.notified <= self.may_notify, "on_lost was called too often"
        self._wait_until(lambda: len(self._loss_warnings()) >= self.losses, "each loss is logged")
        assert len(self._loss_warnings()) <= self.losses + self.unsure_losses, "a loss is logged twice"
        assert (
            self.losses or self.unsure_losses or not any(self.name in line for line in self.setting.warnings)
        )

    def _loss_warnings(self):
        """The warnings for this name, and not for the second member of a MultiLock."""
        return [line for line in self.setting.warnings if "LockLost:" in line and f"'{self.name}'" in line]

    # ---- calls ----

    def _holding(self, index):
        """Acquire the lock unless it is held. Return the object through which the holder can use it."""
        if not self.entries:
            self._enter(index, "call")
        return index if self.is_reentrant else self.entries[0].index

    def _actor_for(self, index, elsewhere):
        is_permit_of_block = self.type.name == "Semaphore" and any(entry.stack for entry in self.entries)
        is_shared = not self.options[index].thread_local and not is_permit_of_block
        return self.other_actor if elsewhere and is_shared else self.actor

    def _enter(self, index, style):
        lock = self.locks[index]
        if not self.entries:
            self.least, self.most, self.users = self.backend.model(min), self.backend.model(max), set()
        with self._expecting("acquire", index, may_miss_loss=True):
            entry = self._call_acquire(index, style)
            if not self.entries:
                self.lost = self.actor.do(lambda: members(lock)[0].lost)
            elif self.is_deleted and self.actor.do(lambda: lock.hold_count) == 1:
                self._call_release(entry)
                raise NewLease
            self.entries.append(entry)
            self.users.add(index)

    def _call_acquire(self, index, style):
        lock = manager = self.locks[index]
        if style == "call":
            assert self.actor.do(partial(lock.acquire, blocking=False)), "the holder was refused"
            return Entry(index)

        has_transactions = self.type.name in WITH_TRANSACTIONS and "extend" in self.type.features
        is_transaction = style == "transaction" and has_transactions and not self.entries
        if is_transaction:
            manager = lock.transaction("sales")
        elif style == "resume" and hasattr(lock, "resume"):
            token = redbolt.Locker(self.type.address(self.backend)).acquire(self.name, timeout=600)
            self._wait_until(lambda: not lock._lock_engine.pending(token.encode()), "all have the token")
            manager = lock.resume(token)

        stack = AsyncExitStack() if self.is_async else ExitStack()
        enter = stack.enter_async_context if self.is_async else stack.enter_context
        entered = self.actor.do(partial(enter, manager))
        if is_transaction:
            assert int(entered.get("sales", 0)) == self.sales
            entered["sales"] = self.sales + 1
        return Entry(index, stack, is_transaction)

    def _call_release(self, entry, elsewhere=False):
        if entry.stack is None:
            self._actor_for(entry.index, elsewhere).do(self.locks[entry.index].release)
        else:
            self.actor.do(entry.stack.aclose if self.is_async else entry.stack.close)

    @contextmanager
    def _expecting(self, method, index, *arguments, may_miss_loss=False):
        """Apply a call to the models. It must raise nothing, or `LockLost` if the key was deleted."""
        began = now()
        try:
            yield
        except (LockLost, NewLease) as error:
            if not self.is_deleted:
                raise
            self._handle_loss(was_retaken=isinstance(error, NewLease))
        else:
            assert may_miss_loss or not self.is_deleted, f"{method} has not noticed the loss"
            getattr(self.least, method)(began, self.options[index], *arguments)
            getattr(self.most, method)(now(), self.options[index], *arguments)

    # ---- time ----

    def _next_jump(self, wanted):
        """Return how far the clock may move at once. A renewal must have time to run in between."""
        left, lease = self.view.left, self.view.renewed_lease
        if not self._is_renewal_promised():
            return min(wanted, left - self.least.notice - LAST_MOMENT / 2)
        if lease == inf:
            return wanted
        rest = max(left - wanted, lease / 2)
        # Do not stop just before a renewal is due, or the next jump would time it out.
        return left - (0.6 * lease if 0.6 < rest / lease < 0.72 else rest)

    def _jump(self, seconds):
        self.backend.let_pass(seconds, self.setting.clock)

    def _wait_until(self, is_done, what):
        deadline = time.monotonic() + 10 * SLACK
        while not is_done():
            assert time.monotonic() < deadline, f"timed out until {what}"
            time.sleep(POLL_INTERVAL)

    # ---- checks ----

    def _check(self):
        if not self.entries:
            self._check_free()
            return

        self._wait_until(self._is_settled, "the lease is renewed")
        is_ending = self.view.left < LAST_MOMENT + self.least.notice and not self._is_renewal_promised()
        if self.view.held and is_ending:
            longest = max(self.most.longest_lease, self.most.expiry - self.most.written)
            self._jump(self.view.left + 0.02 * longest + 0.01)  # the key outlives the validity by 1%
            self._observe()
        view = self.view
        if not view.held:
            assert self.is_deleted or now() >= self.least.end, f"the lock is lost: {self.lost.reason}"
            if not self.is_deleted:  # the key outlives a lease that an adoption or a re-entry has cut short
                key_expiry = max(self.most.expiry, self.most.earlier_expiry)
                self._jump(max(key_expiry - now(), 0) + self.most.notice)
            elif self.type.name == "MultiLock":  # its members are found lost one by one, in any order
                self._wait_until(self.lost.is_set, "the first member reports the loss")
            self._handle_loss()
            return

        assert view.count == len(self.entries)
        assert view.earliest <= self.most.end, "the lease is longer than its options allow"
        assert view.renewed_lease == inf or self.most.renewed_until > -inf, "a fixed lease is renewed"
        assert self._is_renewal_promised() or view.latest >= self.least.end, "the lease is too short"
        if not self.is_deleted:
            assert not self.lost
            self._check_exclusion()

    def _check_exclusion(self):
        if self.rival.acquire(blocking=False):
            self._observe()
            self.rival.release()
            if self.view.held:
                pytest.fail("two holders")  # not an AssertionError, so no stall excuses it
            raise AssertionError("the lease has ended during the check")

    def _observe(self):
        def read():
            lock = self.locks[self.entries[-1].index]
            began, left, ended = now(), lock.left(), now()
            leases = [lease for each in members(lock) if (lease := getattr(each, "lease", None))]
            count = getattr(lock, "hold_count", 1)
            renewed_lease = self.backend.renewed_lease(members(lock)[0])
            return View(lock.held, left, began + left, ended + left, count, renewed_lease, leases)

        self.view = self.actor.do(read)
        if self.view.left > LAST_MOMENT + self.least.notice:
            self.shortest_validity = min(
                self.shortest_validity, self.view.left - self.least.notice, self.view.renewed_lease
            )

    def _is_renewal_promised(self):
        return self.least.renewed_until > self.view.latest + 0.004

    def _is_settled(self):
        self._observe()
        view = self.view
        is_due = view.held and self._is_renewal_promised() and view.left < 0.65 * view.renewed_lease < inf
        return not is_due and self.backend.is_idle(view.leases)

    def _check_free(self):
        assert not self._is_any_held()
        leases = self.view.leases if self.view else []
        self._wait_until(lambda: self.backend.is_idle(leases), "the release is answered")
        lock = members(self.locks[0])[0]
        self._wait_until(lambda: not self.backend.leftovers(lock), "no key and no renewal is left")

    def _handle_loss(self, was_retaken=False):
        """Check the four indicators of a loss, and that the lock can be acquired again."""
        was_deleted, self.is_deleted = self.is_deleted, False
        self.losses += 1
        listeners = {index for index in self.users if self.options[index].on_lost is not None}
        self.may_notify.update(listeners)
        self.must_notify.update(listeners & {entry.index for entry in self.entries})
        if self.entries:
            lock = members(self.locks[self.entries[0].index])[0]
            assert self.lost.is_set()
            assert self.lost.reason
            assert was_retaken or self.actor.do(lambda: lock.lost.is_set())
            assert not self._is_any_held()
        self._wait_until(lambda: self.must_notify <= self.notified, "on_lost is called")

        is_on_session = self.backend.model is SessionModel
        needs_release = self.type.name in WITH_SEVERAL_LEASES or (self.is_reentrant and is_on_session)
        retakes = self.retakes and not needs_release
        if retakes and self.entries:
            self._call_release(self._call_acquire(self.entries[0].index, "with"))
        while self.entries:
            entry = self.entries.pop()
            if entry.stack or not retakes:
                expected = LockLost if entry.stack or not was_retaken else LockNotOwned
                # A reader's entry lasts as long as its longest lease, so there may be something to release.
                may_succeed = self.type.name == "read" and not was_deleted and not entry.stack
                with suppress(expected) if may_succeed else pytest.raises(expected):
                    self._call_release(entry)
        self._wait_until(self._is_free, "a rival gets the lock")

    def _is_any_held(self):
        return self.actor.do(lambda: any(lock.held for lock in self.locks))

    def _is_free(self):
        is_free = self.rival.acquire(blocking=False)
        if is_free:
            self.rival.release()
        return is_free
