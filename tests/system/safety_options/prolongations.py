"""The paths on which a holder prolongs its lease: extensions, nested calls, renewals and adoptions."""

from __future__ import annotations

import pytest

import redbolt
from tests.system.safety_options.options import LEASE
from tests.system.safety_options.path import OF_A_HOLDER, OF_A_QUORUM, REENTRANT, row, rows

EXTENDED = ("Lock", "ReentrantLock", "read", "write", "Semaphore")
NEED_RENEWAL = {"max_hold", "on_lost"}

# The ways in which a lock object can differ from the cell's usual one.
USUAL = {}
WITHOUT = {"plain": True}
RENEWED = {"renew": True}
FIXED = {"renew": False, "max_hold": None}
LOCAL = {"confirm_reentry": False}
LONGER = {"timeout": 2 * LEASE}


def extend(scene, kind, seconds=2):
    lock = scene.hold(scene.lock(kind))
    scene.begin_fault()
    scene.attempt(lambda: lock.extend(seconds))
    scene.check(lock)


def reacquire(scene, kind):
    lock = scene.hold(scene.lock(kind))
    scene.begin_fault()
    scene.attempt(lock.reacquire)
    scene.check(lock)


def extend_by_less_than_the_reply_takes(scene, kind):
    lock = scene.hold(scene.lock(kind))
    scene.option.delay = 2
    scene.begin_fault()
    with pytest.raises(redbolt.LockError):
        scene.do(lambda: lock.extend(1, replace_ttl=True))
    assert not scene.do(lambda: lock.held)


def extend_again(scene, kind):
    """The second extension is shorter than the failed one, so it need not change the primary."""
    lock = scene.hold(scene.lock(kind))
    scene.begin_fault()
    scene.attempt(lambda: lock.extend(2 * LEASE))
    scene.attempt_on_a_new_connection(lambda: lock.extend(LEASE))
    scene.check(lock)


def extend_without_it(scene):
    lock, other = scene.hold(scene.lock("ReentrantLock")), scene.lock("ReentrantLock", plain=True)
    scene.begin_fault()
    scene.attempt(lambda: other.extend(2))
    scene.check(lock)


def nested_acquire(scene, kind):
    lock = scene.hold(scene.lock(kind))
    scene.begin_fault()
    scene.take(lock)


def nested_release(scene, kind):
    lock = scene.hold(scene.hold(scene.lock(kind)))
    scene.begin_fault()
    scene.attempt(lock.release)
    scene.check(lock)


def nested(scene, outer, inner, awaits_renewal=False):
    """The inner acquire runs into the fault."""
    scene.hold(scene.lock("ReentrantLock", **outer))
    lock = scene.lock("ReentrantLock", **inner)
    scene.begin_fault()
    with scene.block(lock):
        scene.check(lock, awaits_renewal=awaits_renewal)


def renewed_while_nested(scene, outer, inner):
    """Both acquires precede the fault, and a renewal runs into it."""
    scene.hold(scene.lock("ReentrantLock", **outer))
    lock = scene.hold(scene.lock("ReentrantLock", **inner))
    scene.begin_fault()
    scene.check(lock, awaits_renewal=True)


def local_nested_in_an_unconfirmed_lease(scene):
    scene.begin_fault()
    scene.hold(scene.lock("ReentrantLock", plain=True))
    scene.take(scene.lock("ReentrantLock", **LOCAL))


def renewal(scene, kind):
    lock = scene.hold(scene.lock(kind, **RENEWED))
    scene.begin_fault()
    scene.check(lock, awaits_renewal=True)


def _hand_over(scene, giver, adopter):
    scene.do(lambda: adopter.adopt(giver.lease.hand_over()))
    scene.callback(scene.release, adopter)
    return adopter


def adopt(scene, giver, adopter, awaits_renewal=False):
    lock = _hand_over(scene, scene.hold(scene.lock(**giver)), scene.lock(**adopter))
    scene.begin_fault()
    scene.check(lock, awaits_renewal=awaits_renewal)


def adopt_a_grant_without_it(scene):
    scene.begin_fault()
    scene.check(_hand_over(scene, scene.hold(scene.lock(plain=True)), scene.lock()))


def _nested(title, outer, inner, leave_out=(), run=nested, **arguments):
    return row(title, run, OF_A_HOLDER - set(leave_out), outer=outer, inner=inner, **arguments)


def _adopted(title, giver, adopter, leave_out=()):
    """An adoption after which the lease is renewed."""
    options = OF_A_HOLDER - set(leave_out)
    return row(title, adopt, options, giver=giver, adopter=adopter, awaits_renewal=True)


PATHS = [
    *rows("extend", extend, EXTENDED, OF_A_HOLDER),
    *rows("reacquire", reacquire, EXTENDED, OF_A_HOLDER),
    *rows("extend far", extend, ("Lock", "ReentrantLock"), {"max_hold", "drift"}, seconds=2 * LEASE),
    *rows(
        "extend by less than the reply takes",
        extend_by_less_than_the_reply_takes,
        ("Lock", "ReentrantLock", "Semaphore"),
        {"late"},
    ),
    *rows("extend again on a new connection", extend_again, EXTENDED, {"replicas"}),
    row("extend without it", extend_without_it, OF_A_HOLDER),
    *rows("nested acquire", nested_acquire, REENTRANT, OF_A_HOLDER),
    *rows("nested release", nested_release, REENTRANT, OF_A_HOLDER),
    _nested("nested with it", WITHOUT, USUAL),
    _nested("nested without it", USUAL, WITHOUT),
    _nested("nested without it, renewed", USUAL, WITHOUT | RENEWED | {"timeout": LEASE + 1}, OF_A_QUORUM),
    _nested("local nested", LOCAL, LOCAL),
    _nested("local nested, longer", LOCAL, LOCAL | LONGER, NEED_RENEWAL),
    _nested("local nested with it", WITHOUT | LONGER, LOCAL, {*NEED_RENEWAL, "replicas", "quorum"}),
    row("local nested with it, unconfirmed", local_nested_in_an_unconfirmed_lease, {"replicas"}),
    _nested("renewed, nested with it", WITHOUT | RENEWED, RENEWED, run=renewed_while_nested),
    _nested("renewal begins in a nested block", FIXED, RENEWED, run=renewed_while_nested),
    _nested("renewed, nested for longer", RENEWED, LONGER, {*NEED_RENEWAL, "quorum"}, awaits_renewal=True),
    *rows("renewal", renewal, ("Lock", "ReentrantLock", "read", "Semaphore"), OF_A_HOLDER),
    row("adopt", adopt, OF_A_HOLDER, giver=USUAL, adopter=USUAL),
    row("adopt from a lock without it", adopt_a_grant_without_it, OF_A_HOLDER),
    _adopted("adopt, and begin to renew", FIXED, RENEWED),
    _adopted("adopt a renewed lease without it", WITHOUT | RENEWED, RENEWED, {"fence", *OF_A_QUORUM}),
    _adopted("hand over to a lock without it", RENEWED, WITHOUT, {"on_lost"}),
]
