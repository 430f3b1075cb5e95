"""A placeholder in another syntax gets a warning with the right spelling; it is refused if calls would
be skipped.
"""

import re
from functools import partial

import pytest

import redbolt
import redbolt.asyncio
from redbolt._services.names import mistyped_fields

MISTYPED = {
    **dict.fromkeys(
        (
            "pay:\uff5border_id\uff5d",
            "pay:\uff5b order_id \uff5d",
            "pay:\uff5bnumber\uff5d",
            "pay:\u3010order_id\u3011",
            "pay:{{order_id}}",
            "pay:{{ order_id }}",
            "pay:#order_id",
            "pay:#orderId",
            "#order_id",
            "pay:$order_id",
            "pay:<order_id>",
            "pay:[order_id]",
            "pay:%(order_id)s",
            "pay:%s",
            "pay:#id",
            "pay:{{id}}",
            "pay:{user}:{{order_id}}",
            "pay:#p0",
            "pay#order_id",
            "{{order_id}}",
            "pay:order_id",
            "pay:{user}:#order_id",
            b"pay:{order_id}",
        ),
        "{order_id}",
    ),
    "pay:{{user}}": "{user}",
    "pay:user.id": "{user.id}",
    "pay:#user.id": "{user.id}",
    "pay:#self.account": "{self.account}",
}
CORRECT = [
    "pay:{order_id}",
    "pay:#{order_id}",
    "pay:{{{order_id}}}",
    "order_id:{order_id}",
    "user:{order_id}",
    "pay:{user[order_id]}",
    "{{user}}:{user.id}",
    "{{shop}}:report",
    "{{user}}:{order_id}",
    "lock:{{user}}:{order_id}",
    "api:{{OpenID}}",
    "{{db}}:flush",
    b"{db}:flush",
    "[db] migrate",
    "backup (db)",
    "mail:ops@db.example",
    "Billing#user",
    "order_id-generator",
    "daily-report",
    "migrate:db",
    "backfill:customer_id",
    "report#2",
    "sale:50%discount",
    b"daily-report",
]


def pay(order_id, user=None, db=None):
    return order_id


async def pay_async(order_id, user=None, db=None):
    return order_id


@pytest.fixture
def warnings_for(valkey, caplog):
    """Return the warnings of each decorator, applied twice, for threads and for tasks."""

    def decorate(name):
        for api, function in ((redbolt, pay), (redbolt.asyncio, pay_async)):
            for decorator in (
                redbolt.locked(valkey.url, name),
                redbolt.locked(valkey.url, name, busy="raise"),
                api.RateLimiter(valkey.url, name, "5/s"),
            ):
                mistyped_fields._log_warning.cache_clear()
                caplog.clear()
                decorator(function)
                decorator(function)
                yield caplog.messages

    return decorate


def test_mistyped_placeholder_gets_one_warning_with_the_right_spelling(warnings_for):
    for name, spelling in MISTYPED.items():
        for warnings in warnings_for(name):
            assert [f"write {spelling}," in text for text in warnings] == [True], name


def test_correct_name_gets_no_warning(warnings_for):
    for name in CORRECT:
        assert not any(warnings_for(name)), name


SKIPPING = {
    "idempotent": redbolt.idempotent,
    "once": partial(redbolt.once, every="1h"),
    "locked": partial(redbolt.locked, busy="skip"),
}


@pytest.mark.every_case
@pytest.mark.parametrize("kind", SKIPPING)
@pytest.mark.parametrize("function", [pay, pay_async])
def test_decorator_that_skips_calls_refuses_only_mistyped_placeholders(valkey, kind, function):
    for name, spelling in MISTYPED.items():
        for _ in range(2):
            with pytest.raises(ValueError, match=re.escape(f"write {spelling},")):
                SKIPPING[kind](valkey.url, name)(function)
    for name in (*CORRECT, lambda order_id: "pay:#order_id"):
        assert SKIPPING[kind](valkey.url, name)(function).__wrapped__ is function


def test_mistyped_placeholder_for_an_undeclared_keyword_gets_a_warning(valkey, caplog):
    redbolt.locked(valkey.url, "refund:#order_id")(lambda **fields: None)
    assert "write {order_id}," in caplog.text


def test_rate_limiter_warns_of_a_field_that_it_keeps_as_text(valkey, caplog):
    redbolt.RateLimiter(valkey.url, "api:{shop}", "5/s")(pay)
    assert not caplog.text
    redbolt.RateLimiter(valkey.url, "api:{orderId}", "5/s")(pay)
    assert "write {order_id}," in caplog.text


def test_callable_with_an_invalid_signature_can_be_decorated(valkey):
    def proxy():
        return "called"

    proxy.__signature__ = object()
    assert redbolt.RateLimiter(valkey.url, "proxy", "5/s")(proxy)() == "called"


def test_refused_name_is_accepted_from_a_function_and_can_be_forgotten(valkey):
    assert redbolt.idempotent(valkey.url, lambda order_id: "pay:#order_id")(pay)(1) == 1
    assert redbolt.forget_result(valkey.url, "pay:#order_id")
