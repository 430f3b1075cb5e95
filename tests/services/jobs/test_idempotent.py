"""`redbolt.idempotent`: one caller runs the function, and all callers get its result."""

import asyncio
import json
import os
import pickle
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from decimal import Decimal
from functools import partial

import pytest
import redis
from pydantic import Field, create_model

import redbolt
import redbolt.asyncio
from redbolt import FingerprintMismatch, LockError, LockTimeout, ResultUnavailable, TransactionError
from redbolt._services.idempotent import reads
from redbolt._services.idempotent.records import MAX_NAME_BYTES, MAX_RESULT_BYTES
from redbolt.local import LocalCluster, LocalSentinels, isolated_locks
from tests.support.clients import SLACK, eventually, raw
from tests.support.event_loops import run

RECORD_KEY = "redbolt_result:{pay:17}"
# A model with an excluded field has the longest fingerprint: two digests.
SECRET = create_model("Secret", pin=(int, Field(1, exclude=True)))()


@pytest.fixture
def decorator(engine_kind, valkey):
    return partial(redbolt.idempotent, client=valkey.url, name="pay:{order_id}", engine=engine_kind)


def run_async(main):
    async def closing():
        try:
            await main()
        finally:
            await redbolt.asyncio.close()

    run(closing)


def test_each_name_runs_once_until_its_result_is_forgotten(make_idempotent, node):
    pay = make_idempotent(client=lambda: node.url, keep="1h")
    assert [pay(), pay(17), pay(order_id=17, more=1), pay(18)] == [1, 1, 1, 2]
    assert raw(node, "MGET", RECORD_KEY, "pay:17") == [b"text::1", None]
    assert 3500 < raw(node, "TTL", RECORD_KEY) <= 3600
    assert [redbolt.forget_result(node.url, "pay:17") for _ in range(2)] == [True, False]
    assert [pay(17), pay(18)] == [3, 2]


def test_repeated_call_only_reads_the_stored_result(make_idempotent, valkey):
    pay = make_idempotent()
    pay()
    with redis.Redis.from_url(valkey.url) as client:
        client.config_resetstat()
        assert pay() == 1
        stats = client.info("commandstats")
    assert stats["cmdstat_get"]["calls"] == 1
    assert "cmdstat_set" not in stats


def test_all_callers_get_the_decoded_value(make_idempotent):
    same = [None, "", 0, False, 2**80, "椅:\ud800", float("nan")]
    for index, (value, expected) in enumerate([*zip(same, same, strict=True), ({1: (2,)}, {"1": [2]})]):
        pay = make_idempotent({index: value}.pop)  # a second run would fail
        assert repr(pay(index)) == repr(pay(index)) == repr(expected)


@pytest.mark.parametrize("codec", [pickle, (str, Decimal)])
def test_custom_codec_round_trips_the_result(make_idempotent, codec):
    pay = make_idempotent({17: Decimal("1.10")}.pop, codec=codec)
    assert pay() == pay() == Decimal("1.10")


def test_an_unusable_result_does_not_let_the_function_run_again(make_idempotent):
    for value, codec, message in [
        (object(), None, "cannot be encoded .*object"),
        ("x" * (MAX_RESULT_BYTES - 1), None, "190,001 bytes"),
        (1, (int, int), "returned int"),
        ("x", (str, int), "cannot be decoded"),
    ]:
        pay = make_idempotent({message: value}.pop, codec=codec)
        for expected in (value, "none"):
            with pytest.raises(ResultUnavailable, match=f"but its result.*{message}") as caught:
                pay(message)
            assert getattr(caught.value, "result", "none") == expected
            assert not hasattr(pickle.loads(pickle.dumps(caught.value)), "result")


def test_the_largest_result_fits_with_the_longest_name(make_idempotent):
    name, value = "n" * (MAX_NAME_BYTES - 4), "x" * (MAX_RESULT_BYTES - 2)
    pay = make_idempotent({name: value}.pop, fingerprint=True)
    assert pay(name, more=SECRET) == pay(name, more=SECRET) == value
    with pytest.raises(ValueError, match="at most 4,000 bytes"):
        pay(name + "n")


def test_record_in_an_unknown_format_raises_result_unavailable(make_idempotent, valkey):
    raw(valkey, "SET", RECORD_KEY, "")
    with pytest.raises(ResultUnavailable, match="unknown format"):
        make_idempotent()()


def test_next_caller_runs_the_function_if_the_first_call_raised(make_idempotent):
    with pytest.raises(ZeroDivisionError):
        make_idempotent(lambda _: 1 / 0)()
    assert make_idempotent(blocking=False)() == 1


def test_error_of_a_refused_result_says_that_the_function_has_run(make_idempotent, valkey):
    with pytest.raises(TransactionError, match="The function has run"):
        make_idempotent(lambda _: raw(valkey, "RPUSH", RECORD_KEY, "other data"))()


def test_error_before_the_run_does_not_say_that_the_function_has_run(make_idempotent, valkey):
    raw(valkey, "SET", "pay:17", "other")
    with pytest.raises(LockTimeout, check=lambda error: not hasattr(error, "__notes__")):
        make_idempotent(blocking=False)()


def test_held_lock_raises_lock_timeout_only_if_no_result_is_stored(make_idempotent, valkey, monkeypatch):
    raw(valkey, "SET", "pay:17", "other")
    pay, record_in = make_idempotent(blocking=False), reads.record_from_votes
    with pytest.raises(LockTimeout):
        pay()

    def stored_after_the_read(votes):
        raw(valkey, "SET", RECORD_KEY, "text::5")
        return record_in(votes)

    monkeypatch.setattr(reads, "record_from_votes", stored_after_the_read)
    assert pay() == 5


def test_different_arguments_raise_fingerprint_mismatch(make_idempotent):
    pay = make_idempotent(fingerprint=True)
    assert pay(a=1, b=2) == pay(17, more=None, b=2, a=1) == make_idempotent()() == 1
    with pytest.raises(FingerprintMismatch, match="'pay:17' has already run"):
        pay(a=1, b=3)


def test_method_may_recurse_only_with_a_different_name(decorator):
    class Shop:
        @decorator(fingerprint=True)
        def total(self, order_id):
            return order_id and order_id + self.total(order_id - 1)

        @decorator()
        @staticmethod
        def endless(order_id):
            return Shop.endless(order_id)

        @decorator()
        @staticmethod
        async def endless_async(order_id):
            return await Shop.endless_async(order_id)

    assert Shop().total(3) == Shop().total(order_id=3) == 6
    for call in (lambda: Shop().endless(17), lambda: run_async(partial(Shop().endless_async, 18))):
        with pytest.raises(LockError, match=r"already|itself"):
            call()


def test_waiters_get_the_result_of_a_call_that_is_cancelled(decorator, valkey):
    began = asyncio.Event()
    answered = asyncio.Event()

    @decorator()
    async def pay(order_id, caller):
        began.set()
        if caller == 0:
            await answered.wait()
        return caller

    async def main():
        first = asyncio.create_task(pay(17, 0))
        await began.wait()
        others = asyncio.gather(*(pay(17, caller) for caller in range(1, 20)))
        await pay(18, 1)  # gives the other callers time to find no result and start waiting
        first.cancel()
        answered.set()
        assert set(await others) == {0}
        await asyncio.wait([first])
        assert first.cancelled()
        assert await redbolt.asyncio.forget_result(valkey.url, "pay:17")
        assert await pay(17, 99) == 99

    run_async(main)


def test_a_cancellation_after_the_return_keeps_the_result(decorator, valkey):
    @decorator()
    async def pay(order_id):
        raw(valkey, "SCRIPT", "FLUSH")  # so that the commit takes two requests
        asyncio.current_task().cancel()
        return 5

    async def main():
        with pytest.raises(asyncio.CancelledError):
            await asyncio.create_task(pay(17))
        assert raw(valkey, "MGET", RECORD_KEY, "pay:17") == [b"text::5", None]

    run_async(main)


def test_forget_result_is_blocked_by_a_running_call(make_idempotent, valkey):
    def body(_):
        with ThreadPoolExecutor(1) as pool:
            return repr(pool.submit(redbolt.forget_result, valkey.url, "pay:17", blocking=False).exception())

    assert "LockTimeout" in make_idempotent(body)()


def test_idempotent_works_with_a_decoding_and_prefixing_client(make_idempotent, valkey, caplog):
    class Tenant(redis.Redis):
        def set(self, name, *args, **options):
            return super().set(f"shop:{name}", *args, **options)

    with Tenant.from_url(valkey.url, decode_responses=True) as client:
        pay = make_idempotent(client=client, prefix="shop:", codec=pickle)
        assert pay() == pay() == 1
        assert raw(valkey, "EXISTS", "redbolt_result:{shop:pay:17}")
        assert redbolt.forget_result(client, "pay:17", prefix="shop:")
    assert "decode" not in caplog.text


def test_wrong_arguments_fail_at_decoration(make_idempotent, valkeys):
    for options, message in [
        ({"keep": "soon"}, "keep"),
        ({"keep": 0}, "keep"),
        ({"codec": "json"}, "dumps and loads"),
        ({"fingerprint": "amount"}, "some of the parameters"),
        ({"fingerprint": 5}, "fingerprint must be"),
        ({"client": [node.url for node in valkeys]}, "one Redis"),
        ({"kept": 5}, "kept"),
    ]:
        with pytest.raises((TypeError, ValueError), match=message):
            make_idempotent(**options)


@pytest.fixture(scope="module", params=["cluster", "sentinels"])
def deployment(request):
    with (
        LocalCluster(2, 0, node_timeout=30)
        if request.param == "cluster"
        else LocalSentinels(1, 1, down_after=30) as servers
    ):
        yield servers


@pytest.mark.slow
def test_results_are_kept_on_clusters_and_behind_sentinels(make_idempotent, deployment):
    pay, names = make_idempotent(client=deployment.url, name="{order_id}"), ["a", "{a}", "b", "x{b}"]
    assert [pay(name) for name in names * 2] == [1, 2, 3, 4] * 2
    assert all(redbolt.forget_result(deployment.url, name) for name in names)


WORKER_PROGRAM = """
import asyncio, json, sys, redis, redbolt
url, engine_kind = sys.argv[1:]
client = redis.Redis.from_url(url)
once = redbolt.idempotent(url, "pay:{n}", fingerprint=True, engine=engine_kind)
pay = once(lambda n, tags: client.incr("runs"))

@once
async def pay_async(n, tags):
    return await asyncio.to_thread(client.incr, "runs")

async def main():
    for n in range(20):
        calls = [asyncio.to_thread(pay, n, set("abcdef")) for _ in range(2)]
        print(await asyncio.gather(*calls, *(pay_async(tags=set("fedcba"), n=n) for _ in range(2))))

client.incr("ready")
input()
asyncio.run(main())
"""


@pytest.mark.slow
def test_concurrent_processes_threads_and_tasks_share_one_run(engine_kind, valkey):
    command = [sys.executable, "-c", WORKER_PROGRAM, valkey.url, engine_kind]
    start = partial(subprocess.Popen, command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
    with ExitStack() as stack:
        children = [stack.enter_context(start(env=os.environ | {"PYTHONHASHSEED": seed})) for seed in "123"]
        eventually(lambda: raw(valkey, "GET", "ready") == b"3", 60)
        for child in children:
            stack.callback(child.kill)
            child.stdin.write(b"\n")
        for child in children:
            lines = child.communicate(timeout=60 * SLACK)[0].splitlines()
            assert list(map(json.loads, lines)) == [[number] * 4 for number in range(1, 21)]


@pytest.mark.slow
def test_isolated_locks_also_isolates_stored_results(make_idempotent):
    pay = make_idempotent()
    assert pay() == 1
    with isolated_locks():
        assert pay() == pay() == 2
    assert pay() == 1


def test_forget_result_takes_over_the_defaults_of_a_factory(valkey, engine_kind):
    factory = redbolt.connect(valkey.url, prefix="shop:", timeout=60, keep=60, engine=engine_kind)
    pay = factory.idempotent("pay", keep=60)(lambda: 1)

    async def forget():
        try:
            return await redbolt.asyncio.forget_result(factory, "pay")
        finally:
            await redbolt.asyncio.close()

    pay()
    assert redbolt.forget_result(factory, "pay")
    pay()
    assert asyncio.run(forget())
