"""The Cython and Python implementations of `LockSteps` have the same methods, and leave a lease in the same
state.
"""

import copy
import inspect
import pickle
import re
import uuid
from pathlib import Path

import pytest

import redbolt
from redbolt._locks.holders.block_fields import PureBlockFields
from redbolt._locks.holders.blocks import Block
from redbolt._locks.holders.lease_protocol import StoredLease
from redbolt._locks.redis.lease.fields import LEASE_FIELDS, PureLeaseFields
from redbolt._locks.redis.operations import steps as python_steps
from redbolt._locks.redis.operations.steps_protocol import LockSteps
from redbolt._redis.engine.choice import load

pytestmark = pytest.mark.parametrize("engine_kind", ["native"])

ROOT = Path(__file__).parents[5]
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
VARYING_FIELDS = {
    "value", "fence", "receipt_key", "acquired_ns", "renewal", "_started_ns", "_valid_until_ns", "_votes",
    "_label", "_guards",
}  # fmt: skip
"""Fields that differ from lease to lease. Only their types and truthiness are compared."""


def defaults(function):
    return [one.default for one in inspect.signature(function).parameters.values()]


@pytest.mark.parametrize("method", METHODS)
def test_cython_steps_match_the_protocol_defaults(valkey, method):
    native = redbolt.Lock(valkey.url, "name")._lock_steps

    assert native is not python_steps
    assert defaults(getattr(native, method)) == defaults(getattr(LockSteps, method))[1:]


@pytest.mark.every_case
@pytest.mark.parametrize("method", METHODS)
def test_each_python_step_has_a_comment_naming_its_native_implementation(method, engine_kind):
    assert "# Cython implementation: " in (inspect.getcomments(getattr(python_steps, method)) or "")


def test_each_native_implementation_exists_where_its_comment_says(engine_kind):
    sources = "".join(path.read_text() for path in (ROOT / "src").rglob("*.py"))
    references = re.findall(r"# Cython implementation: `(\w+)` in (\S+)\.$", sources, re.MULTILINE)

    assert len(references) == sources.count("# Cython implementation")
    for name, path in references:
        assert re.search(rf"def (\S+ )*{name}\(", (ROOT / path).read_text()), (name, path)


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("name", "pure"), [("LeaseFields", PureLeaseFields), ("BlockFields", PureBlockFields)]
)
def test_cython_and_python_declare_the_same_fields(name, pure, engine_kind):
    declared = inspect.getmembers(getattr(load("native"), name), inspect.isgetsetdescriptor)

    assert {field for field, _ in declared} == set(pure.__slots__)


def typed_values(instance, names):
    # Include the type, because 0 == False.
    return {name: (type(value := getattr(instance, name)), value) for name in names}


def test_cython_and_python_give_a_lease_the_same_defaults(engine_kind):
    native, pure = load("native").LeaseFields(), PureLeaseFields()

    native._set_defaults()
    pure._set_defaults()

    assert typed_values(native, LEASE_FIELDS) == typed_values(pure, LEASE_FIELDS)


def test_cython_and_python_give_a_block_the_same_defaults(valkey):
    lock = redbolt.Lock(valkey.url, "name")
    names = {*PureBlockFields.__slots__} - {"anchor", "lease"}

    (native, _), (pure, _) = lock._lock_steps.new_block(lock), python_steps.new_block(lock)

    assert typed_values(native, names) == typed_values(pure, names)


def test_lease_and_block_classes_add_no_slots_unknown_to_cython(engine_kind):
    assert (redbolt.Lease.__slots__, StoredLease.__slots__, Block.__slots__) == (("__weakref__",), (), ())


def test_two_native_leases_share_no_mutable_field(valkey):
    lock = redbolt.Lock(valkey.url, "name")
    one, other = (lock._lock_steps.new_lease(lock) for _ in range(2))

    shared = [getattr(one, name) for name in LEASE_FIELDS if getattr(one, name) is getattr(other, name)]

    assert [value for value in shared if isinstance(value, list | dict | set | bytearray)] == []


@pytest.mark.parametrize("duplicate", [copy.copy, lambda lease: pickle.loads(pickle.dumps(lease))])
def test_a_copy_of_a_lease_has_the_fields_that_the_core_declares(duplicate, engine_kind):
    lease = redbolt.Lease(b"key", owner=7)

    assert fields(duplicate(lease)) == fields(lease)


def test_native_steps_reject_objects_that_are_not_leases(valkey):
    steps = redbolt.Lock(valkey.url, "name")._lock_steps

    with pytest.raises(AttributeError):
        steps.is_held(None)
    with pytest.raises(TypeError):
        steps.is_held(object())


def fields(lease):
    values = {name: getattr(lease, name) for name in LEASE_FIELDS}
    return {
        name: (type(value), bool(value)) if name in VARYING_FIELDS else value
        for name, value in values.items()
    }


def states(steps, lock, belongs_to_block):
    """The fields of a lease after each step."""
    vars(lock)["_lock_steps"] = steps
    lease = steps.new_lease(lock, None, belongs_to_block)
    yield fields(lease)
    assert steps.acquire_lease(lock, lease)
    yield fields(lease)
    steps.release_lease(lock, lease)
    yield fields(lease)


@pytest.mark.parametrize("belongs_to_block", [False, True])
@pytest.mark.parametrize("kind", LOCKS)
def test_cython_and_python_steps_leave_a_lease_in_the_same_state(valkey, kind, belongs_to_block):
    lock = LOCKS[kind](valkey.url, uuid.uuid4().hex)  # a reused name might trigger a fairness delay

    native = list(states(lock._lock_steps, lock, belongs_to_block))

    assert native == list(states(python_steps, lock, belongs_to_block))


@pytest.mark.parametrize("lengths", [[], [0], [9, 10, 99, 100, 255, 256], [100_000], [1] * 300])
def test_cython_and_python_pack_arguments_identically(valkey, lengths):
    native = redbolt.Lock(valkey.url, "name")._lock_steps
    arguments = [(b"\r\n\0\xff" * length)[:length] for length in lengths]

    assert native.pack_arguments(arguments) == python_steps.pack_arguments(arguments)
