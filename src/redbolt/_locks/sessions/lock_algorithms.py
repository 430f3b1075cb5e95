"""Acquire, release and ``with`` logic for threads and tasks. It follows the rules of `_locks.holders`."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from functools import partial
from types import MethodType
from typing import Any, Final

from redbolt._base import events, process
from redbolt._base.arguments import Seconds
from redbolt._base.clock import NEVER, now_ns
from redbolt._base.long_waits import FIRST_CHECK_NS, LongWaitMonitor
from redbolt._locks.holders import leak_warnings
from redbolt._locks.holders.blocks import (
    Block,
    begin_block,
    block_of_destroyed_task,
    find_block,
    forget_block,
    hide_lease,
    release_block,
    unhide_lease,
)
from redbolt._locks.holders.call_drivers import CallGenerator
from redbolt._locks.holders.callers import ANY_OWNER, Caller, lease_of, remove_lease, store_lease
from redbolt._locks.holders.deadlocks import DeadlockCheck, lease_sources
from redbolt._locks.holders.dropped_generators import collect_while_held, is_called_by_generator
from redbolt._locks.holders.labels import call_site_label
from redbolt._locks.holders.permits import PermitReservation, next_permit, permits_mutex
from redbolt._locks.holders.release_errors import report_release_error
from redbolt._locks.holders.reports import outcome_of_release, report_failure
from redbolt._locks.holders.with_statements import watch_block
from redbolt._locks.sessions.backend import PendingAcquire, SessionGrant
from redbolt._locks.sessions.base import SessionBase
from redbolt._locks.sessions.claims import Claim
from redbolt._locks.sessions.workers import BlockingSteps, run_blocking_steps
from redbolt.errors import LockError, LockLost, LockNotOwned, quoted

__all__ = ["SessionLock", "hold_count"]

# The claims that callers hold through any lock object, keyed by (lock identity, owner, kind).
_claims: weakref.WeakValueDictionary[tuple[object, int, str], Claim] = weakref.WeakValueDictionary()
_IDENTITY: Final = 0
_KIND: Final = 2
_MAX_LOST_PERMITS: Final = 64  # how many lost permits an object keeps for their late releases


class SessionLock(SessionBase):
    """The lock algorithms, written as generators. They yield calls, which threads run and tasks await."""

    acquire: Callable[..., Any]
    release: Callable[..., Any]
    holder: Callable[..., Any]

    def _call_blocking(self, call: Callable[[], Any]) -> Any:
        """Run a blocking query."""
        return call()

    def _run_release(self, grant: SessionGrant) -> Any:
        """Run the release of a grant to completion."""
        run_blocking_steps(self._release_grant(grant))

    def _drive_acquire_steps(self, steps: BlockingSteps, pending: PendingAcquire) -> Any:
        """Run a backend acquire to completion."""
        try:
            for seconds in steps:
                pending.wake.wait(seconds)
        finally:
            steps.close()

    def _run_calls(self, calls: CallGenerator) -> Any:
        """Drive a generator by executing each call that it yields, and return its result."""
        raise NotImplementedError

    def _is_caller_destroyed(self) -> bool:
        """Whether a block ends because its task is being destroyed, so that nothing can be awaited."""
        return False

    def _reacquire_callback(
        self, caller: Caller, deadline_ns: int | None
    ) -> Callable[[bytes, PendingAcquire], None] | None:
        """Return a function that tries to reacquire the lock, or None if a normal acquire is needed.

        SQL locks use this when only the caller's own open database transaction blocks the lock.
        """
        return None

    def _acquire_on_backend(
        self, label: bytes, deadline_ns: int | None, pending: PendingAcquire
    ) -> BlockingSteps:
        return self._session_backend.acquire(label, deadline_ns, pending)

    def _release_grant(self, grant: SessionGrant) -> BlockingSteps:
        return grant.release()

    # ---- acquiring ----

    def _acquire_calls(self, blocking: bool | None, blocking_timeout: Seconds | None) -> CallGenerator:
        began_ns = now_ns()
        deadline_ns = self._deadline_ns(blocking, blocking_timeout)
        caller = self._current_caller()
        own_claim = self._valid_claim_of(caller)

        pending = PendingAcquire()
        claim = None
        try:
            if own_claim is not None and (self._is_reentrant or self._entry_kind == "read"):
                caller.note_reentry(own_claim)
                own_claim.count += 1
                claim = own_claim
                self._listen_for_loss(claim, caller)
            elif self._entry_kind == "read" and (outer := self._find_claim(caller, "write", "read")):
                caller.note_reentry(outer)
                claim = self._register_claim(outer.grant, caller)
            elif self._can_attempt_claim(own_claim, caller, deadline_ns):
                label = self._token_label or call_site_label(caller.name, 1, not self._can_verify)
                if resume := self._reacquire_callback(caller, deadline_ns):
                    yield partial(self._call_blocking, partial(resume, label, pending))
                    self._discard_lost_grant(pending)
                check_ns = began_ns + FIRST_CHECK_NS if deadline_ns is None else NEVER
                while pending.granted is None:
                    steps = self._acquire_on_backend(label, deadline_ns, pending)
                    yield partial(
                        self._drive_acquire_steps, _monitor_wait(self, caller, steps, check_ns), pending
                    )
                    if not self._discard_lost_grant(pending):
                        break
                if pending.granted is not None:
                    self._start_max_hold(pending.granted)
                    self._register_leak_warning(pending.granted, label)
                    claim = self._register_claim(pending.granted, caller)

            self._watch_generator(claim, caller)
            if events.observers:
                events.report("refused" if claim is None else "acquired", self, began_ns)
            return claim is not None
        except BaseException as error:
            pending.cancel()
            if claim is not None:
                _decrement_claim(self, claim)
            if events.observers:
                report_failure(self, error, began_ns)
            raise

    def _valid_claim_of(self, caller: Caller) -> Claim | None:
        """Return the claim that the caller already holds through this object at the start of an acquire.

        A lost claim is abandoned, since it may still block the acquire on the servers. If the acquire would
        reenter that claim, `LockLost` is raised instead, unless ``owned()`` has already reported the loss.
        """
        if self._allows_many_permits:
            self._abandon_lost_permits()
            return None

        claim = lease_of(self, caller)
        if claim is None or claim.grant.is_inherited:
            return None
        if claim.held:
            return claim if caller.owns(claim) else None

        if self._is_reentrant and not claim.is_disowned and caller.owns(claim):
            raise self._lost_error(claim, claim._lost_reason)
        claim.grant.abandon()
        return None

    def _abandon_lost_permits(self) -> None:
        """Free the lost permits on the servers. Keep the latest ones, so that releases report their loss."""
        permits = [claim for key, claim in self._own_leases.copy().items() if key != ANY_OWNER]
        lost = [claim for claim in permits if not (claim.held or claim._ended or claim._inherited)]
        for claim in lost:
            if not claim.grant.ended:
                claim.grant.abandon()
        for claim in lost[:-_MAX_LOST_PERMITS]:
            remove_lease(self, claim)

    def _register_leak_warning(self, grant: SessionGrant, label: bytes) -> None:
        """Arrange for a warning if the grant is garbage collected, and so expires, without a release."""
        if grant.ends_when_collected:
            leak_warnings.expect_release(grant, self._server_key, b"" if self._token_label else label)

    def _watch_generator(self, claim: Claim | None, caller: Caller) -> None:
        """Collect garbage while a thread holds the claim, if a generator has acquired it."""
        if claim is not None and caller.is_thread and is_called_by_generator():
            collect_while_held(claim, int(self.timeout * 1e9))

    def _start_max_hold(self, grant: SessionGrant) -> None:
        """Start the ``max_hold`` timer for a new grant."""
        if self._max_hold is not None:
            grant.max_hold_deadline_ns = now_ns() + int(self._max_hold * 1e9)

    def _find_claim(self, caller: Caller, *kinds: str) -> Claim | None:
        """Return the caller's claim on this lock, through any lock object, if its kind is in ``kinds``."""
        for kind in kinds:
            claim = _claims.get((self._lock_identity, caller.owner, kind))
            if claim is not None and claim.held and caller.owns(claim):
                return claim
        return None

    def _can_attempt_claim(self, own_claim: Claim | None, caller: Caller, deadline_ns: int | None) -> bool:
        """Return False if a non-blocking acquire must fail because the caller already holds the lock.

        Raises `LockError` if a blocking acquire would wait for the caller's own lock.
        """
        if own_claim is not None and deadline_ns is not None and deadline_ns <= now_ns():
            return False
        if own_claim is None and deadline_ns is None and self._entry_kind != "permit":
            own_claim = self._find_claim(caller, "lock", "write", "read")
        if own_claim is not None and self._thread_local and caller.is_current_caller(own_claim.key):
            if self._entry_kind == "permit":
                raise LockError(
                    f"this caller already holds a permit of {quoted(self.name)} through this object: to hold"
                    " several, create the semaphore with thread_local=False"
                )
            raise LockError(
                f"deadlock: this caller already holds lock {quoted(self.name)}, so it would wait for itself."
                " Release the lock before acquiring it again"
            )
        return True

    def _register_claim(self, grant: SessionGrant, caller: Caller) -> Claim:
        claim = Claim(self._server_key, grant, caller.owner, caller.owner in self._owners_entering_blocks)
        if self._allows_many_permits:
            self._add_permit(claim, caller)
        else:
            store_lease(self, caller, claim)
        caller.note_request(claim)

        if self._thread_local and self._find_claim(caller, self._entry_kind) is None:
            _claims[self._lock_identity, caller.owner, self._entry_kind] = claim
        else:  # register the claim only so that `_holders_of` finds it
            _claims[self._lock_identity, id(claim), ""] = claim
        self._listen_for_loss(claim, caller)
        if self._max_hold is not None:
            claim.supervise()
        return claim

    def _listen_for_loss(self, claim: Claim, caller: Caller) -> None:
        if self._on_lost is not None:
            claim.add_listener(self._on_lost, caller.wrap_on_lost(self._on_lost))
            claim.supervise()

    def _add_permit(self, claim: Claim, caller: Caller) -> None:
        """Store a permit under a key of its own. The latest permit is also the object's current claim."""
        with permits_mutex():
            claim._store(caller, self._own_leases, -process.number())
            self._own_leases[ANY_OWNER] = claim

    def _latest_claim(self, caller: Caller) -> Claim | None:
        """Return `lease_of`. Among many permits, return the caller's latest, and never another caller's."""
        if not self._allows_many_permits:
            return lease_of(self, caller)
        permit = next_permit(self, caller)
        return permit if permit is not None and permit.owner == caller.owner else None

    # ---- releasing ----

    def _release_calls(self, claim: Claim | None = None) -> CallGenerator:
        """Release the lock once. A reentrant lock may stay held. ``claim`` defaults to the caller's."""
        if claim is None and self._allows_many_permits:
            with PermitReservation(self) as reservation:
                yield from self._release_claim_calls(reservation.reserve(self._current_caller()))
        else:
            yield from self._release_claim_calls(claim or self._own_claim())

    def _release_claim_calls(self, claim: Claim | None) -> CallGenerator:
        if claim is None or claim._ended or claim.grant.is_inherited:
            raise LockNotOwned(f"cannot release lock {quoted(self.name)}: {self._why_not_held()}")

        grant = claim.grant
        try:
            _decrement_claim(self, claim)
            if not grant.claims and not grant.ended:
                yield partial(self._run_release, grant)
            elif grant.reason:
                raise self._lost_error(claim, grant.reason)
        except LockError as error:
            claim._found_lost = isinstance(error, LockLost)
            self._report_release(claim, error)
            raise
        except BaseException:
            # An interrupted release still gives up the lock (see `finally`), so report it.
            self._report_release(claim, self._lost_error(claim, grant.lost) if grant.lost else None)
            raise
        finally:
            if not grant.claims and not grant.ended and not grant.is_releasing_in_worker:
                grant.abandon()
        self._report_release(claim, None)

    def _why_not_held(self) -> str:
        noun = self._current_caller().noun
        text = f"it is not held by this {noun}"
        if not self._thread_local or self._is_reentrant or self._entry_kind not in ("lock", "permit"):
            return text
        what = "the semaphore" if self._entry_kind == "permit" else "the lock"
        return f"{text}; if another {noun} acquires it, create {what} with thread_local=False"

    def _report_release(self, claim: Claim, error: LockError | None) -> None:
        if events.observers and claim._ended and not claim.is_loss_reported:
            events.report(outcome_of_release(error), self, claim.acquired_ns, 0, error, is_release=True)

    def _lost_error(self, claim: Claim, reason: str) -> LockLost:
        return claim.grant.report_loss_in_block(self.name, reason)

    # ---- blocks ----

    def _enter_calls(self, anchor: object, bound: MethodType | None = None) -> CallGenerator:
        if not (yield from self._acquire_for_block()):
            raise self._timeout_error((yield self.holder))
        caller = self._current_caller()
        block: Block[Claim] = Block(anchor, caller)
        begin_block(self, block, self._latest_claim(caller))
        watch_block(bound, self, block)
        return self

    def _acquire_for_block(self) -> CallGenerator:
        """Call `acquire`. No other caller's release may take the new permit before its block has opened."""
        if not self._allows_many_permits:
            return (yield self.acquire)

        owner = self._current_caller().owner
        try:
            self._owners_entering_blocks.add(owner)
            return (yield self.acquire)
        finally:
            self._owners_entering_blocks.discard(owner)

    def _exit_calls(self, anchor: object, error: BaseException | None) -> CallGenerator:
        if self._is_caller_destroyed():
            self._abandon_block(anchor)
            return

        caller = self._current_caller()
        try:
            yield from self._end_block_calls(
                find_block(self, anchor, caller, lease_of(self, caller) is not None)
            )
        except LockError as problem:
            report_release_error(problem, error)

    def _abandon_block(self, anchor: object) -> None:
        """End the block of a destroyed task, and give up its lock without waiting for the servers."""
        block = block_of_destroyed_task(self, anchor)
        if block is None:
            return
        block.watch = None
        forget_block(self, block)

        claim = block.lease
        if claim is None or claim._ended or claim.grant.is_inherited:
            return
        while not claim._ended:
            _decrement_claim(self, claim)
        if not claim.grant.ended:
            claim.grant.abandon()

    def _end_block_calls(self, block: Block[Claim] | None) -> CallGenerator:
        """Exit a ``with`` block and release its claim. If ``block`` is None, release the caller's claim."""
        hidden = None
        if block is not None:
            hidden = hide_lease(self, block)
            forget_block(self, block)
        if block is None or block.lease is None:
            yield self.release
            return

        def release(claim: Claim | None) -> Any:
            own = (
                next_permit(self, self._current_caller()) if self._allows_many_permits else self._own_claim()
            )
            if claim is own:
                return self.release()  # a subclass may override release()
            return self._run_calls(self._release_calls(claim or block.lease))

        try:
            yield from release_block(block, lease_of(self, block.caller), release, self._lost_error)
        except LockError:
            block.watch = None
            raise
        finally:
            unhide_lease(hidden)
        block.watch = None

    def _end_interrupted_block(self, block: Block[Claim], count: int) -> None:
        """Release the lock if an interrupt cut ``__exit__`` short; see `_locks.holders.with_statements`."""
        forget_block(self, block)
        if block.lease is not None:
            self._abandon_claim(block.lease, count if block.caller.is_thread else 1)

    def _abandon_claim(self, claim: Claim, count: int) -> None:
        """Release the claim until its reentrancy count is below ``count``. Does not wait for the servers."""
        grant = claim.grant
        if grant.is_inherited:
            return
        while claim.count >= count:
            _decrement_claim(self, claim)
            self._report_release(claim, self._lost_error(claim, grant.reason) if grant.reason else None)
        if not grant.claims and not grant.ended and not grant.is_releasing_in_worker:
            grant.abandon()

    def _undo_for_enter(self) -> Callable[[], None]:
        """Return a function that undoes a failed ``__enter__``.

        The function releases what the caller acquires after this call, and forgets the blocks that it opens.
        """
        caller = self._current_caller()
        before = self._latest_claim(caller)
        count = 0 if before is None else before.count
        earlier = {block for block in self._open_blocks.copy() if block.caller is caller}

        def undo() -> None:
            self._owners_entering_blocks.discard(caller.owner)
            for block in self._open_blocks.copy():
                if block.caller is caller and block not in earlier:
                    block.watch = None
                    forget_block(self, block)
            claim = self._latest_claim(caller)
            if claim is None or claim.owner != caller.owner:
                return
            # If another caller has released the permit `before`, the latest one is an even older permit.
            if before is None or claim.acquired_ns >= before.acquired_ns:
                self._abandon_claim(claim, count + 1 if claim is before else 1)

        return undo


def _holders_of(lock: SessionLock) -> list[tuple[int, int]]:
    """Return an id for each valid claim that this process has on a lock."""
    identity = lock._lock_identity
    refs: list[Any] = _claims.valuerefs()  # copy atomically, since other threads may change the dictionary
    claims = [ref() for ref in refs if ref.key[_IDENTITY] == identity]
    return [(claim.owner, claim.acquired_ns) for claim in claims if claim is not None and claim.held]


def _all_claims() -> list[Claim]:
    """Return the claims that belong to a thread or task of this process, without semaphore permits."""
    refs: list[Any] = _claims.valuerefs()
    return [claim for ref in refs if ref.key[_KIND] not in ("", "permit") and (claim := ref()) is not None]


lease_sources.append(_all_claims)


def _monitor_wait(lock: SessionLock, caller: Caller, steps: BlockingSteps, check_ns: int) -> BlockingSteps:
    """Wrap an acquire, so that metrics count its caller as waiting once it first has to sleep.

    After ``check_ns``, warn if the caller is stuck behind a holder in this process, or is stuck while it
    holds another lock.
    """
    deadlock = DeadlockCheck(lock._server_key, caller, now_ns())
    long_wait = None
    waiting = None
    try:
        for seconds in steps:
            if waiting is None and events.wait_observers:
                waiting = events.CountedWait.for_lock(lock)
            if (now := now_ns()) >= check_ns:
                long_wait = long_wait or LongWaitMonitor(quoted(lock.name), getattr(lock, "permits", 1))
                check_ns = min(long_wait.check(_holders_of(lock), now), deadlock.poll(now))
            yield seconds
    finally:
        if waiting is not None:
            waiting.end()
        steps.close()


def _hold_count(lock: SessionLock) -> int:
    """Return how many times the caller holds the lock, by the local clock; 0 if it does not."""
    own_claim = lock._own_claim()
    return own_claim.count if own_claim is not None and own_claim.held else 0


hold_count = property(_hold_count)


def _decrement_claim(lock: SessionLock, claim: Claim) -> None:
    """Decrement a claim's reentrancy count. At zero, remove the claim from the lock object."""
    claim.drop_hold()
    if lock._on_lost is not None and not claim._ended:
        claim.drop_listener(lock._on_lost)
    if claim._ended:
        remove_lease(lock, claim)
        if lock._allows_many_permits:
            with permits_mutex():
                if lock._own_leases.get(ANY_OWNER) is claim:
                    del lock._own_leases[ANY_OWNER]
