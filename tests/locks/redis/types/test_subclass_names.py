"""A lock subclass may use single-word private names, because redbolt's own have at least two words."""

import ast
import asyncio
import inspect
import pickle
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from importlib import import_module
from pathlib import Path

import pytest
import redis

import redbolt
import redbolt.asyncio
import redbolt.compat.redis_py
import redbolt.zookeeper
from tests.support.clients import LONG_NODE_TIMEOUT

MODULES = ["", ".asyncio", ".compat.redis_py", ".sql", ".asyncio.sql", ".zookeeper", ".asyncio.zookeeper"]
SUBCLASS_ATTRIBUTES = [
    "_queue",
    "_key",
    "_engine",
    "_client",
    "_name",
    "_lock",
    "_profile",
    "_layout",
    "_state",
    "_cache",
]
SUBCLASS_ATTRIBUTES += [
    "_logger",
    "_arguments",
    "_end",
    "_exit",
    "_run",
    "_timeout",
    "_library",
    "_retries",
    "_settings",
]

PICKLED_NAMES = {
    "PlainSemaphore|CountDownLatch|Stock": {"_lock"},
    "RateLimiter": {"_lock", "_limits", "_most"},
    "zookeeper": {"_folder", "_hosts", "_login", "_rule"},
    "sql": {"_address", "_hosts"},
}
"""Single-word names that are allowed because pickles of every release contain them. Adding a name could break
subclasses.
"""


def lock_classes():
    for module in (import_module(f"redbolt{name}") for name in MODULES):
        for name in module.__all__:
            if re.search("(Lock|Semaphore|Latch|RateLimiter|Stock)$", name):
                kind = getattr(module, name)
                if inspect.isclass(kind) and not issubclass(kind, BaseException):
                    yield f"{module.__name__}.{name}", kind


@cache
def parse_module(module):
    return ast.parse(Path(sys.modules[module].__file__).read_text(encoding="utf-8"))


def member_names(kind):
    """Yield the names that the class and its bases define, declare or access on ``self``."""
    for base in kind.__mro__:
        if base.__module__.startswith("redbolt"):
            yield from vars(base)
            yield from inspect.get_annotations(base)
            for body in parse_module(base.__module__).body:
                if isinstance(body, ast.ClassDef) and body.name == base.__name__:
                    attributes = (node for node in ast.walk(body) if isinstance(node, ast.Attribute))
                    yield from (node.attr for node in attributes if ast.unparse(node.value) == "self")


def single_word_names(names):
    return {name for name in names if re.fullmatch("_[a-z]+", name)}


@pytest.mark.heavy
def test_no_lock_class_uses_a_single_word_private_name():
    taken = {}
    for path, kind in lock_classes():
        allowed = [names for pattern, names in PICKLED_NAMES.items() if re.search(pattern, path)]
        taken[path] = single_word_names(member_names(kind)).difference(*allowed)

    assert {"redbolt.Lock", "redbolt.asyncio.Stock", "redbolt.compat.redis_py.AsyncLock"} <= taken.keys()
    assert {path: names for path, names in taken.items() if names} == {}


def with_own_attributes(kind, *arguments, **options):
    class UserSubclass(kind):
        def __init__(self):
            super().__init__(*arguments, **options)
            assert not single_word_names(vars(self))
            for word in SUBCLASS_ATTRIBUTES:
                setattr(self, word, word)

    return UserSubclass()


def assert_unchanged(lock):
    assert {name: getattr(lock, name) for name in single_word_names(vars(lock))} == {
        word: word for word in SUBCLASS_ATTRIBUTES
    }


def locks_of(api, url, **options):
    yield with_own_attributes(api.Lock, url, "plain", **options)
    yield with_own_attributes(api.RedLock, [url], "quorum", node_timeout=LONG_NODE_TIMEOUT, **options)
    yield with_own_attributes(api.FairLock, url, "fair", **options)
    yield with_own_attributes(api.Semaphore, url, "permits", permits=1, **options)
    yield with_own_attributes(api.MultiLock, [with_own_attributes(api.Lock, url, n, **options) for n in "ab"])


def test_sync_lock_does_not_overwrite_subclass_attributes(engine_kind, valkey):
    with redis.Redis.from_url(valkey.url) as client, ThreadPoolExecutor(1) as contender:
        compat = with_own_attributes(redbolt.compat.redis_py.Lock, client, "compat", timeout=30)
        for lock in (*locks_of(redbolt, valkey.url, engine=engine_kind), compat):
            with lock:
                assert not contender.submit(lock.acquire, blocking_timeout=0.02).result()
            assert_unchanged(lock)


def test_lock_for_tasks_does_not_overwrite_subclass_attributes(engine_kind, valkey):
    async def use():
        for lock in locks_of(redbolt.asyncio, valkey.url, engine=engine_kind):
            async with lock:
                assert lock.held
            assert_unchanged(lock)

    asyncio.run(use())


class JobLock(redbolt.zookeeper.Lock):
    """A subclass that can be pickled, because it is defined in a module."""


@pytest.mark.parametrize("own", [{}, {"_key": b"own", "_settings": "own"}])
def test_pickle_keeps_subclass_attributes_separate_from_internal_state(own):
    lock = JobLock("zk://127.0.0.1:1", "name")  # the constructor does not connect
    vars(lock).update(own)

    copy = pickle.loads(pickle.dumps(lock))

    assert copy._server_key == b"name"
    assert {name: value for name, value in vars(copy).items() if name in SUBCLASS_ATTRIBUTES} == own
