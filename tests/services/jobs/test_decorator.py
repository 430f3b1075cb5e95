"""`redbolt.locked`: a function that runs while it holds a lock."""

from __future__ import annotations

import threading
from contextlib import ExitStack, asynccontextmanager, contextmanager
from functools import wraps
from types import SimpleNamespace

import pytest

import redbolt
import redbolt.asyncio
from redbolt import LockTimeout
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, raw


def test_the_lock_is_held_while_the_function_runs(decorate_job, engine_kind: str, node: LocalNode) -> None:
    ship = decorate_job(
        redbolt.locked(node.url, "order:{order_id}", engine=engine_kind), lambda _: raw(node, "KEYS", "*")
    )
    assert ship(5) == [b"order:5"]
    assert ship(order_id="6 or 7") == [b"order:6 or 7"]
    assert ship() == [b"order:17"]
    assert raw(node, "KEYS", "*") == []


def test_busy_option_skips_raises_or_waits_if_the_lock_is_held(
    decorate_job, engine_kind: str, valkey: LocalNode
) -> None:
    calls: list[int] = []

    def ship(**options):
        return decorate_job(
            redbolt.locked(valkey.url, "order:{order_id}", engine=engine_kind, **options), calls.append
        )

    with redbolt.Lock(valkey.url, "order:17", engine=engine_kind):
        assert ship(busy="skip")(17) is None
        assert ship(busy="skip", otherwise="later")(17) == "later"
        with pytest.raises(LockTimeout):
            ship(busy="raise")(17)
        with pytest.raises(LockTimeout):
            ship(blocking_timeout=0.05)(17)
        assert calls == []
        ship(busy="skip")(18)
        assert calls == [18]
        waiting = threading.Thread(target=ship(), args=(17,))
        waiting.start()
    waiting.join(5 * SLACK)
    assert calls == [18, 17]


def test_exception_of_the_function_propagates_and_releases_the_lock(
    decorate_job, engine_kind: str, valkey: LocalNode
) -> None:
    for busy in ("wait", "skip"):
        broken = decorate_job(
            redbolt.locked(valkey.url, "a", engine=engine_kind, busy=busy), lambda _: 1 // 0
        )
        with pytest.raises(ZeroDivisionError):
            broken()
        assert raw(valkey, "EXISTS", "a") == 0


def test_lost_lock_raises_even_with_busy_skip(decorate_job, engine_kind: str, valkey: LocalNode) -> None:
    job = decorate_job(
        redbolt.locked(valkey.url, "a", 10, engine=engine_kind, busy="skip"),
        lambda _: raw(valkey, "DEL", "a"),
    )
    with pytest.raises(redbolt.LockLost):
        job()


def test_lock_name_is_built_from_the_call_arguments(engine_kind: str, valkeys: LocalNodes) -> None:
    url = valkeys[0].url

    def name_of(name, **options):
        @redbolt.locked(url, name, engine=engine_kind, **options)
        def pay(order, currency="eur", *items, **more):
            return raw(valkeys[0], "KEYS", "*")

        return pay

    order = SimpleNamespace(id=5, lines=["a", "b"])
    assert name_of("{order.id}:{order.lines[1]}")(order) == [b"5:b"]
    assert name_of("{order}/{currency}")("x") == [b"x/eur"]
    assert name_of("{order}/{region:>4}")("x", region="eu") == [b"x/  eu"]
    assert name_of("{{slot}}:{order}")(7) == [b"{slot}:7"]
    assert name_of(b"{order}")(7) == [b"{order}"]
    assert name_of(lambda order, *rest, **more: f"by hand {order}")(7) == [b"by hand 7"]
    assert name_of("{order}", prefix="shop:")("{order}") == [b"shop:{order}"]


def test_name_uses_a_positional_only_argument_over_a_keyword_of_the_same_name(
    engine_kind: str, valkey: LocalNode
) -> None:
    @redbolt.locked(valkey.url, "order:{order}", engine=engine_kind)
    def pay(order, /, **more):
        return raw(valkey, "KEYS", "*")

    assert pay(7, order=8) == [b"order:7"]


def test_wrapped_coroutine_or_generator_function_raises_type_error(
    engine_kind: str, valkey: LocalNode
) -> None:
    """Another decorator hides that the function's body would run only after the release."""

    def timed(function):
        return wraps(function)(lambda: function())

    async def pay(): ...

    def read():
        yield 1

    async def stream():
        yield 1

    kinds = [timed(pay), timed(read), timed(stream), contextmanager(read), asynccontextmanager(stream)]
    for busy in ("wait", "skip"):
        for function in kinds:
            call = redbolt.locked(valkey.url, "order", engine=engine_kind, busy=busy)(function)
            with pytest.raises(TypeError, match="would run only after its lock is released"):
                call()
            assert raw(valkey, "EXISTS", "order") == 0
    # A plain function that returns a generator, and a wrapper that consumes its generator, are allowed.
    for function in (timed(lambda: (index for index in (1, 2))), wraps(read)(lambda: list(read()))):
        assert list(redbolt.locked(valkey.url, "order", engine=engine_kind)(function)())


def test_locked_accepts_a_semaphore_as_lock_class(decorate_job, engine_kind: str, valkey: LocalNode) -> None:
    options = {"engine": engine_kind, "lock_class": redbolt.Semaphore, "permits": 2, "busy": "skip"}
    pay = decorate_job(redbolt.locked(valkey.url, "api", **options), lambda _: "paid")
    with redbolt.Semaphore(valkey.url, "api", 2, engine=engine_kind):
        assert pay() == "paid"
        with redbolt.Semaphore(valkey.url, "api", 2, engine=engine_kind):
            assert pay() is None


def test_locked_methods_work_with_reentrant_locks_and_several_servers(
    engine_kind: str, valkeys: LocalNodes
) -> None:
    urls = [node.url for node in valkeys]

    class Shop:
        name = "north"

        @redbolt.locked(urls[0], "shop:{self.name}", engine=engine_kind, lock_class=redbolt.ReentrantLock)
        def sell(self, times=1):
            """Sell."""
            return times if times == 3 else self.sell(times + 1)

        @redbolt.locked(urls, "shop:{self.name}", engine=engine_kind, node_timeout=2)
        def count(self):
            return sum(raw(node, "EXISTS", "shop:north") for node in valkeys)

    assert Shop().sell() == 3
    assert Shop().count() >= 3
    assert Shop.sell.__doc__ == "Sell."


class CustomLock(redbolt.Lock):
    """A user-defined subclass."""


class CustomAsyncLock(redbolt.asyncio.Lock):
    """A user-defined subclass for asyncio."""


def test_lock_class_accepts_a_subclass_only_of_the_matching_api(
    decorate_job, api: str, engine_kind: str, valkey: LocalNode
) -> None:
    custom_class, other = (CustomLock, CustomAsyncLock) if api == "threads" else (CustomAsyncLock, CustomLock)
    seen = []
    with ExitStack() as stack:
        stack.callback(redbolt.observe(lambda event: seen.append((event.what, event.type))))
        decorate_job(
            redbolt.locked(valkey.url, "a", engine=engine_kind, lock_class=custom_class), lambda _: None
        )()
    assert seen == [("acquired", custom_class.__name__), ("released", custom_class.__name__)]
    for invalid_class in (other, redbolt.ReadWriteLock, "Lock"):
        with pytest.raises(TypeError, match=r"must be a lock for `(async )?with`, such as redbolt"):
            decorate_job(
                redbolt.locked(valkey.url, "a", engine=engine_kind, lock_class=invalid_class), lambda _: None
            )


def test_decorators_work_on_static_and_class_methods(engine_kind: str, valkey: LocalNode) -> None:
    for decorator in (
        redbolt.locked(valkey.url, repr, engine=engine_kind),
        redbolt.once(valkey.url, repr, "1h", engine=engine_kind),
    ):

        class Shop:
            @decorator
            @staticmethod
            def sell(times):
                return times

            @classmethod
            @decorator
            def count(cls):
                return cls

        assert Shop().sell(3) == 3
        assert Shop().count() is Shop
        with pytest.raises(TypeError, match="@classmethod must be above @redbolt"):
            decorator(classmethod(lambda cls: cls))


def test_locked_rejects_invalid_names_options_and_functions(valkeys: LocalNodes) -> None:
    url = valkeys[0].url
    with pytest.raises(ValueError, match=r"has \{ordr_id\}, which is not a parameter: ship has \{order_id\}"):

        @redbolt.locked(url, "order:{ordr_id}")
        def ship(order_id): ...

    with pytest.raises(ValueError, match=r"has \{0\}, which is not a parameter: ship has no parameters"):

        @redbolt.locked(url, "order:{0}")
        def ship(): ...

    for name in ("order:{order_id:{width}}", "order:{}"):
        with pytest.raises(ValueError, match="not a parameter: ship has"):

            @redbolt.locked(url, name)
            def ship(order_id): ...

    with pytest.raises(TypeError, match="generator"):

        @redbolt.locked(url, "orders")
        def ship():
            yield

    with pytest.raises(ValueError, match="busy must be"):
        redbolt.locked(url, "orders", busy="give up")
    with pytest.raises(TypeError, match="unexpected"):
        redbolt.locked(url, "orders", timeuot=5)(lambda: None)
    with pytest.raises(TypeError, match=r"as in @redbolt.locked\(url, 'name'\)"):
        redbolt.locked(url, "orders")("ship")  # type: ignore[type-var]

    @redbolt.locked(url, "order:{order_id}")
    def pay(order_id): ...

    with pytest.raises(TypeError, match="order_id"):
        pay()


def test_client_factory_is_evaluated_on_each_call(
    decorate_job, engine_kind: str, valkeys: LocalNodes
) -> None:
    settings = {}
    ship = decorate_job(
        redbolt.locked(lambda: settings["url"], "order", engine=engine_kind),
        lambda _: [raw(valkeys[index], "EXISTS", "order") for index in range(2)],
    )
    first, second = valkeys[0].url, valkeys[1].url
    for url, expected in ((first, [1, 0]), (second, [0, 1]), ([first, second], [1, 1])):
        settings["url"] = url
        assert ship() == expected
    settings["url"] = None
    with pytest.raises(TypeError, match="not NoneType"):
        ship()


def test_lazy_annotations_are_not_evaluated(valkey: LocalNode) -> None:
    names = {}
    exec(compile("def pay(to: Undefined): return to", "shop", "exec", dont_inherit=True), names)
    assert redbolt.locked(valkey.url, "account:{to}")(names["pay"])(7) == 7
