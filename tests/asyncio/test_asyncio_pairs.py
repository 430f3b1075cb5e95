"""Each class for tasks has the names, arguments and results of the class for threads; some are awaited."""

from __future__ import annotations

import inspect
import typing
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

import redbolt
import redbolt.asyncio

PAIRS = (
    "Lock", "RedLock", "ReentrantLock", "Locker", "Lost", "FairLock", "FencedLock", "ReentrantRedLock",
    "Semaphore", "PlainSemaphore", "CountDownLatch", "MultiLock", "ReadWriteLock", "Stock", "RateLimiter",
)  # fmt: skip
SAME = sorted(set(redbolt.__all__) - set(PAIRS) - {"close", "connect", "forget_result", "leader"})
ASKED = {"acquire", "release", "extend", "reacquire", "locked", "owned", "holder"}
ASKING = {
    "Lock": ASKED,
    "RedLock": {*ASKED, "lock", "unlock"},
    "ReentrantLock": {*ASKED, "force_unlock"},
    "Locker": {"acquire", "release", "extend"},
    "Lost": {"wait"},
    "FairLock": {*ASKED, "force_unlock"},
    "FencedLock": {*ASKED, "force_unlock"},
    "ReentrantRedLock": {*ASKED, "force_unlock"},
    "Semaphore": {*ASKED, "available", "set_permits"},
    "PlainSemaphore": {"acquire", "release", "available", "set_permits"},
    "CountDownLatch": {"wait", "count", "count_down", "set_count"},
    "MultiLock": {"acquire", "release", "extend", "locked"},
    "ReadWriteLock": set(),
    "Stock": {"add", "take", "reserve", "confirm", "extend", "cancel", "available", "adjust"}
    | {"release", "change", "refund", "set", "reset_limits", "order", "counts", "reservations"},
    "RateLimiter": {"acquire", "peek", "reset"},
}
"""The methods that are awaited: they send commands to a server, or wait."""
PLAIN = "not to be awaited"

Pair = tuple[type, type]


@pytest.fixture(params=PAIRS)
def pair(request: pytest.FixtureRequest) -> Pair:
    """A class for threads, and the one for tasks."""
    return getattr(redbolt, request.param), getattr(redbolt.asyncio, request.param)


def public(made: type) -> set[str]:
    return {name for name in dir(made) if not name.startswith("_")}


def methods(made: type) -> set[str]:
    return {name for name in public(made) if callable(getattr(made, name))}


def parameters(function: Callable[..., Any]) -> list[tuple[str, Any, Any, Any]]:
    """Name, kind, default and type of each parameter."""
    found = inspect.signature(function).parameters.values()
    return [(one.name, one.kind, one.default, one.annotation) for one in found]


def result(function: Callable[..., Any]) -> Any:
    """The type that a function returns."""
    return typing.get_type_hints(function)["return"]


def awaited(function: Callable[..., Any]) -> Any:
    """The type of the awaited result; `PLAIN` if the function is not to be awaited."""
    found = result(function)
    if inspect.iscoroutinefunction(function):
        return found
    if typing.get_origin(found) is not Coroutine:
        return PLAIN
    sends, takes, comes = typing.get_args(found)
    assert sends is Any
    assert takes is Any
    return type(None) if comes is None else comes


def test_the_modules_have_the_same_names() -> None:
    assert redbolt.asyncio.__all__ == redbolt.__all__
    for name in redbolt.asyncio.__all__:
        assert hasattr(redbolt.asyncio, name)
    for name in SAME:
        assert getattr(redbolt, name) is getattr(redbolt.asyncio, name), name
    assert list(inspect.signature(redbolt.close).parameters) == []
    assert inspect.iscoroutinefunction(redbolt.asyncio.close)
    assert list(inspect.signature(redbolt.asyncio.close).parameters) == []


def test_they_are_two_classes(pair: Pair) -> None:
    threads, tasks = pair
    assert threads is not tasks
    assert not issubclass(tasks, threads)
    assert getattr(redbolt.asyncio, tasks.__name__) is tasks
    assert tasks.__name__ == threads.__name__


def test_they_have_the_same_names(pair: Pair) -> None:
    threads, tasks = pair
    more = {"guard"} if hasattr(threads, "acquire") and hasattr(threads, "adopt") else set()
    assert public(tasks) == public(threads) | more
    assert methods(tasks) == methods(threads) | more


def test_they_are_made_alike(pair: Pair) -> None:
    threads, tasks = pair
    if threads is redbolt.Lost:
        return  # users do not make one
    assert parameters(tasks.__init__) == parameters(threads.__init__)  # type: ignore[misc]
    assert len(parameters(tasks.__init__)) >= 4  # type: ignore[misc]


def test_async_methods_have_the_same_parameters(pair: Pair) -> None:
    threads, tasks = pair
    for name in methods(threads):
        assert parameters(getattr(tasks, name)) == parameters(getattr(threads, name)), name


def test_async_methods_return_the_same_types(pair: Pair) -> None:
    threads, tasks = pair
    asking = ASKING[threads.__name__]
    assert asking <= methods(threads)
    for name in methods(threads) - {"transaction", "update"}:  # their types are loaded later
        mine, theirs = getattr(tasks, name), getattr(threads, name)
        assert awaited(theirs) is PLAIN
        if name in asking:
            assert awaited(mine) == result(theirs), name
        elif name == "resume":  # each has its own context manager, which gives the lock
            assert typing.get_args(result(mine)) == typing.get_args(result(theirs)) == (typing.Self,)
        else:
            assert awaited(mine) is PLAIN, name
            assert result(mine) == result(theirs), name


def test_async_extend_has_the_same_overloads() -> None:
    mine = typing.get_overloads(redbolt.asyncio.RedLock.extend)
    theirs = typing.get_overloads(redbolt.RedLock.extend)
    assert len(mine) == len(theirs) == 2
    for one, other in zip(mine, theirs, strict=True):
        assert parameters(one) == parameters(other)
        assert awaited(one) is result(other) is bool


def test_properties_are_the_same(pair: Pair) -> None:
    threads, tasks = pair
    found = public(threads) - methods(threads)
    for name in found:
        mine, theirs = getattr(tasks, name), getattr(threads, name)
        assert isinstance(mine, property) is isinstance(theirs, property), name
        if not isinstance(mine, property) or mine.fget is theirs.fget:
            continue
        assert name == "lost", "all others are inherited from the same class"
        assert result(mine.fget) is redbolt.asyncio.Lost  # type: ignore[arg-type]
        assert result(theirs.fget) is redbolt.Lost


def test_with_is_async_with(pair: Pair) -> None:
    threads, tasks = pair
    assert not hasattr(tasks, "__enter__")
    assert not hasattr(tasks, "__exit__")
    assert not hasattr(threads, "__aenter__")
    assert hasattr(tasks, "__aenter__") is hasattr(threads, "__enter__")
    if not hasattr(threads, "__enter__"):
        return
    for name in ("enter", "exit"):
        mine, theirs = getattr(tasks, f"__a{name}__"), getattr(threads, f"__{name}__")
        assert inspect.iscoroutinefunction(mine)
        assert parameters(mine)[1:] == parameters(theirs)[1:]  # all but self
        assert result(mine) == result(theirs)


def test_guard_is_for_tasks_alone() -> None:
    for name in ("Lock", "RedLock", "ReentrantLock"):
        guard = getattr(redbolt.asyncio, name).guard
        assert [one[0] for one in parameters(guard)] == ["self"]
        assert not hasattr(getattr(redbolt, name), "guard")
        assert hasattr(result(guard), "__aenter__")


def test_all_of_it_is_documented(pair: Pair) -> None:
    for made in pair:
        assert inspect.getdoc(made)
        for name in public(made):
            there = inspect.getattr_static(made, name)
            if callable(there) or isinstance(there, property):
                assert inspect.getdoc(there), f"{made.__qualname__}.{name}"
                assert len(str(inspect.getdoc(there))) > 20, f"{made.__qualname__}.{name}"
    threads, tasks = pair
    for name in ASKING[threads.__name__]:
        mine, theirs = getattr(tasks, name), getattr(threads, name)
        if mine.__doc__ == f"As `redbolt.{threads.__name__}.{name}`.":
            mine = theirs
        assert _raised(mine) == _raised(theirs), name
        for one in inspect.signature(theirs).parameters:
            if one not in ("self", "args", "kwargs"):
                assert one in str(mine.__doc__), f"{name}: {one}"


def _raised(function: Callable[..., Any]) -> set[str]:
    """The errors that the docstring of a function lists."""
    _, _, told = str(inspect.getdoc(function)).partition("Raises:")
    names = {name for line in told.splitlines() for name in line.strip().partition(":")[0].split(", ")}
    return {name for name in names if name.isidentifier() and name[:1].isupper()}
