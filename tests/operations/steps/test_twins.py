"""The native steps have the methods of the Python ones, and leave a lease in the same state."""

import inspect
import uuid

import pytest

import redbolt
from redbolt._operations import steps as python_steps
from redbolt._operations.lock_steps import LockSteps
from tests.support.leases import LEASE_FIELDS

pytestmark = pytest.mark.parametrize("engine_kind", ["native"])

METHODS = [name for name in vars(LockSteps) if not name.startswith("_")]
LOCKS = {
    "Lock": lambda url, name: redbolt.Lock(url, name),
    "fixed lease": lambda url, name: redbolt.Lock(url, name, 10),
    "fence": lambda url, name: redbolt.Lock(url, name, fence=True),
    "max_hold": lambda url, name: redbolt.Lock(url, name, max_hold=600),
    "for any thread": lambda url, name: redbolt.Lock(url, name, thread_local=False),
    "ReentrantLock": lambda url, name: redbolt.ReentrantLock(url, name),
    "read lock": lambda url, name: redbolt.ReadWriteLock(url, name).read,
    "Semaphore": lambda url, name: redbolt.Semaphore(url, name, 2),
}
VARYING = {
    "value", "fence", "receipt_key", "acquired_ns", "renewal", "_started_ns", "_valid_until_ns", "_votes",
    "_label", "_guards",
}  # fmt: skip
"""Fields that differ from lease to lease. Only their types and truth are compared."""


def defaults(function):
    return [one.default for one in inspect.signature(function).parameters.values()]


@pytest.mark.parametrize("method", METHODS)
def test_the_native_steps_fulfil_the_protocol(valkey, method):
    native = redbolt.Lock(valkey.url, "name")._lock_steps

    assert native is not python_steps
    assert defaults(getattr(native, method)) == defaults(getattr(LockSteps, method))[1:]


def fields(lease):
    values = {name: getattr(lease, name) for name in LEASE_FIELDS}
    return {name: (type(value), bool(value)) if name in VARYING else value for name, value in values.items()}


def states(steps, lock, is_of_block):
    """The fields of a lease after each step."""
    vars(lock)["_lock_steps"] = steps
    lease = steps.new_lease(lock, None, is_of_block)
    yield fields(lease)
    assert steps.acquire_lease(lock, lease)
    yield fields(lease)
    steps.release_lease(lock, lease)
    yield fields(lease)


@pytest.mark.parametrize("is_of_block", [False, True])
@pytest.mark.parametrize("kind", LOCKS)
def test_both_twins_leave_the_same_fields_in_a_lease(valkey, kind, is_of_block):
    lock = LOCKS[kind](valkey.url, uuid.uuid4().hex)  # after the turns of earlier tests it might yield

    native = list(states(lock._lock_steps, lock, is_of_block))

    assert native == list(states(python_steps, lock, is_of_block))


@pytest.mark.parametrize("lengths", [[], [0], [9, 10, 99, 100, 255, 256], [100_000], [1] * 300])
def test_both_twins_pack_the_same_bytes(valkey, lengths):
    native = redbolt.Lock(valkey.url, "name")._lock_steps
    words = [(b"\r\n\0\xff" * length)[:length] for length in lengths]

    assert native.pack_arguments(words) == python_steps.pack_arguments(words)
