"""Three jobs that share one lock object with ``thread_local=False``, by the rules of locks.md.

No lease is short, so no stall of the machine excuses a failure.
"""

import asyncio
import itertools
import time
from contextlib import AsyncExitStack, ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial

import pytest

import redbolt
from redbolt import LockLost, LockNotOwned, ReleaseUnconfirmed
from tests.support.clients import SLACK

from .model import SessionModel

PERMITS, FIXED_LEASE = 3, 600
VALID, LOST, UNCONFIRMED = "valid", "lost", "unconfirmed"

_numbers = itertools.count()


@dataclass(eq=False)
class Lease:
    """An acquire that awaits a release. ``stack`` holds its ``with`` block, if it has one."""

    job: int
    lost: object
    stack: ExitStack | AsyncExitStack | None
    state: str = VALID
    is_overdue: bool = False  # a retry after the end of the lease cannot rule out a loss
    stays_with_job: bool = False  # if another job releases it after its loss


async def release_and_cancel(lock):
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await lock.release()


class SharedProgram:
    """Attributes:
    leases: oldest first.
    latest: the lease of the last acquire, until it is released.
    """

    def __init__(self, setting, lock_type, api, is_renewed):
        self.setting, self.backend, self.is_async = setting, setting.backend, api == "tasks"
        self.name, self.jobs = f"job:{next(_numbers)}:", setting.actors[api]
        self.is_semaphore = lock_type.name == "Semaphore"
        self.is_on_redis = self.backend.model is not SessionModel
        self.is_renewed = is_renewed or not self.is_on_redis
        self.backend.use(lock_type)

        if self.is_semaphore:
            lock_type = replace(lock_type, arguments={"permits": PERMITS})
        options = {"thread_local": False, "blocking_timeout": 5 * SLACK}
        options |= {} if self.is_renewed else {"timeout": FIXED_LEASE}
        self.lock = lock_type.new(getattr(self.backend, api), self.backend, self.name, **options)
        self.rival = lock_type.new(self.backend.threads, self.backend, self.name)
        self.leases, self.latest, self.losses, self.has_failed = [], None, 0, False
        self.on_servers = []  # redbolt's own leases, to wait for their requests
        setting.warnings.clear()

    @staticmethod
    def types_in(setting):
        return [name for name in ("Lock", "Semaphore", "RedLock") if name in setting.types]

    def run(self, step, *arguments):
        if not self.has_failed:
            self.has_failed = True
            step(self, *arguments)
            self._check()
            self.has_failed = False

    def close(self):
        self.setting.counts["programs"] += 1
        try:
            self.run(SharedProgram._finish)
        finally:
            for job, _ in itertools.product(self.jobs if self.has_failed else (), range(12)):
                with suppress(redbolt.LockError):
                    job.do(self.lock.release)
            self.backend.erase()

    # ---- steps ----

    def acquire(self, job, is_block=False):
        actor, own = self.jobs[job], self._own(job)
        if len(self._valid()) == (PERMITS if self.is_semaphore else 1) or (own and own.stack):
            return
        if not self.is_on_redis and not self.is_semaphore and self.leases:  # a lost lease would be replaced
            self.release(self.leases[0].job)
            own = None

        stack = None
        if is_block:
            stack = AsyncExitStack() if self.is_async else ExitStack()
            actor.do(partial(stack.enter_async_context if self.is_async else stack.enter_context, self.lock))
        else:
            assert actor.do(self.lock.acquire), "a job was refused"
        if own and not self.is_semaphore:  # a new lease replaces the job's lost one
            self.leases.remove(own)
        self.latest = Lease(job, actor.do(lambda: self.lock.lost), stack)
        self.leases.append(self.latest)
        if self.is_on_redis:
            self.on_servers.append(actor.do(lambda: self.lock.lease))

    def release(self, job, fault=None):
        if fault and not self._valid():
            self.acquire(job)
            self._check()
        actor, lease = self.jobs[job], self._next_lease(job)
        if lease is None:
            with pytest.raises(LockNotOwned):
                actor.do(self.lock.release)
            return
        if lease.stack and lease.job != job and not lease.stays_with_job:  # only a block releases its lease
            return
        if fault and self.is_on_redis and lease.state == VALID and not lease.stack:
            self._fail_to_release(job, lease, fault)
            return

        call = self.lock.release
        if lease.stack and lease.job == job:
            call = lease.stack.aclose if self.is_async else lease.stack.close
        try:
            actor.do(call)
        except LockLost:
            assert lease.state == LOST or lease.is_overdue, "a release has reported another job's loss"
            self.losses += lease.is_overdue
        else:
            assert lease.state != LOST, "the release has not reported the loss"
        if lease.job == job or not lease.stays_with_job:
            self.leases.remove(lease)

    def _fail_to_release(self, job, lease, fault):
        if not self.is_semaphore:
            job = lease.job  # only its holder can retry the release of a lock
        fault = fault if self.is_async else "unconfirmed"
        with self.backend.failing(fault):
            if fault == "cancelled":
                self.jobs[job].do(partial(release_and_cancel, self.lock))
            else:
                with pytest.raises(ReleaseUnconfirmed):
                    self.jobs[job].do(self.lock.release)
        lease.job, lease.state = job, UNCONFIRMED
        self._wait_until(lambda: self._is_idle() or self._jump(0.05), "the release is retried")

    def lose(self, job, how, cleans_up):
        """End all valid leases. The next job is a heartbeat, which may notice that, and then release."""
        if not self._valid():
            self.acquire(job)
            self._check()
        if not (valid := self._valid()):
            return
        heartbeat = (valid[0].job + 1) % len(self.jobs)

        has_heartbeat = self.is_on_redis and not self.is_semaphore and not self._own(heartbeat)
        if how == "by a heartbeat" and has_heartbeat:
            self.backend.erase()
            with pytest.raises(LockLost):
                self.jobs[heartbeat].do(self.lock.reacquire)
            valid[0].stays_with_job = True
        elif self.is_renewed:
            self.backend.erase()
            self._jump(self.backend.notices_loss_after)
        else:
            self._jump(FIXED_LEASE + 1)
        self._wait_until(lambda: all(lease.lost.is_set() for lease in valid), "the loss is noticed")

        for lease in self.leases:
            lease.is_overdue |= lease.state == UNCONFIRMED
            lease.state = LOST if lease in valid else lease.state
        self.losses += len(valid)
        if cleans_up:
            self.release(heartbeat)

    def _finish(self):
        for job in range(len(self.jobs)):
            while self._own(job):
                self.release(job)
                self._check()
        self._wait_until(lambda: not self.backend.leftovers(self.lock), "no key and no renewal is left")
        logged = [line for line in self.setting.warnings if line.startswith("LockLost") and self.name in line]
        assert len(logged) == self.losses, "a loss is not logged exactly once"

    # ---- the model ----

    def _valid(self):
        return [lease for lease in self.leases if lease.state == VALID]

    def _own(self, job):
        return next((lease for lease in reversed(self.leases) if lease.job == job), None)

    def _next_lease(self, job):
        """The lease that a job's call refers to. Its own comes first, even if lost or unconfirmed."""
        if own := self._own(job):
            return own
        if self.is_semaphore:
            return next((each for each in self.leases if not each.stack and each.state != UNCONFIRMED), None)
        return self.latest if self.latest in self.leases else None

    # ---- checks ----

    def _check(self):
        self._wait_until(self._is_idle, "all requests are answered")
        for job, actor in enumerate(self.jobs):
            if (lease := self._next_lease(job)) or not self.is_semaphore:
                is_valid = lease is not None and lease.state == VALID
                assert actor.do(lambda: self.lock.held) is is_valid, f"job {job} sees another job's lease"
            else:
                self.release(job)  # it has nothing to release

        valid = len(self._valid())
        assert not any(lease.lost for lease in self._valid())
        if self.is_semaphore:
            assert self.rival.available() <= PERMITS - valid, "too many holders"
            self._wait_until(lambda: self.rival.available() == PERMITS - valid, "no permit has leaked")
        elif valid:
            assert self.rival.locked(), "the holder's key is gone"
        else:
            self._wait_until(lambda: not self.rival.locked(), "the lock is free")

    def _is_idle(self):
        return self.backend.is_idle(self.on_servers)

    def _jump(self, seconds):
        if seconds:
            self.backend.let_pass(seconds, self.setting.clock)

    def _wait_until(self, is_done, what):
        deadline = time.monotonic() + 5 * SLACK
        while not is_done():
            assert time.monotonic() < deadline, f"timed out until {what}"
            time.sleep(0.0005)
