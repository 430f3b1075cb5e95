"""Equivalent arguments produce the same lock name."""

import asyncio
from functools import partial

import pytest
from django.utils.decorators import method_decorator

import redbolt
from redbolt._services.names.naming import name_maker
from tests.support.clients import raw


class Cart:
    @property
    def copy(self):
        return Cart()


@pytest.mark.parametrize("decorator", [redbolt.locked, partial(redbolt.once, every=60)])
def test_name_containing_a_memory_address_is_refused(valkey, decorator):
    async def pay(carts):
        pytest.fail("the job ran although its name is invalid")

    for name in ("{carts}", "{carts[0]!r}", "{carts[0].copy}", lambda carts: f"{carts}".encode()):
        with pytest.raises(ValueError, match="memory address"):
            decorator(valkey.url, name)(lambda carts: None)([Cart()])
        with pytest.raises(ValueError, match="memory address"):
            asyncio.run(decorator(valkey.url, name)(pay)([Cart()]))


def test_string_that_looks_like_a_memory_address_is_accepted():
    cart = Cart()
    for value in (repr(cart), [repr(cart)]):
        assert name_maker("{text}", lambda text: None)((value,), {}) == str(value)


def test_dict_or_set_in_a_name_logs_one_warning(caplog):
    for count, value in enumerate(({"a": 1}, {1, 2}, [frozenset("ab")]), 1):
        for _ in range(2):
            assert name_maker(f"{count}:{{tags}}", lambda tags: None)((value,), {}) == f"{count}:{value}"
        assert caplog.text.count("dict or set") == count


def test_name_fields_bind_correctly_under_method_decorator(engine_kind, valkey):
    decorators = [
        redbolt.locked(valkey.url, name, engine=engine_kind) for name in ("cart:{cart}", "user:{user}")
    ]

    class View:
        @method_decorator(decorators)
        def post(self, user, cart=0):
            return raw(valkey, "EXISTS", f"cart:{cart}", f"user:{user}")

    assert View().post("ann", 7) == View().post("ann", cart=7) == View().post("ann") == 2
