"""`redbolt.idempotent`: one caller runs, and all get its result."""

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
from redbolt import FingerprintMismatch, LockError, LockLost, LockTimeout, ResultUnavailable
from redbolt._idempotent import runs
from redbolt._idempotent.records import MAX_NAME_BYTES, MAX_RESULT_BYTES
from redbolt.local import LocalCluster, LocalSentinels, isolated_locks
from tests.support.clients import SLACK, eventually, raw
from tests.support.event_loops import run

RECORD = "redbolt_result:{pay:17}"
SECRET = create_model("Secret", pin=(int, Field(1, exclude=True)))()  # has two digests


@pytest.fixture
def decorator(engine_kind, valkey):
    return partial(redbolt.idempotent, client=valkey.url, name="pay:{order_id}", engine=engine_kind)


def in_loop(main):
    async def closing():
        try:
            await main()
        finally:
            await redbolt.asyncio.close()

    run(closing)


def test_each_name_runs_once_until_its_result_is_forgotten(make_job, node):
    pay = make_job(client=lambda: node.url, keep="1h")
    assert [pay(), pay(17), pay(order_id=17, more=1), pay(18)] == [1, 1, 1, 2]
    assert raw(node, "MGET", RECORD, "pay:17") == [b"text::1", None]
    assert 3500 < raw(node, "TTL", RECORD) <= 3600
    assert [redbolt.forget_result(node.url, "pay:17") for _ in range(2)] == [True, False]
    assert [pay(17), pay(18)] == [3, 2]


def test_a_repeated_call_only_reads(make_job, valkey):
    pay = make_job()
    pay()
    with redis.Redis.from_url(valkey.url) as client:
        client.config_resetstat()
        assert pay() == 1
        stats = client.info("commandstats")
    assert stats["cmdstat_get"]["calls"] == 1
    assert "cmdstat_set" not in stats


def test_all_callers_get_the_decoded_value(make_job):
    same = [None, "", 0, False, 2**80, "椅:\ud800", float("nan")]
    for at, (value, wanted) in enumerate([*zip(same, same, strict=True), ({1: (2,)}, {"1": [2]})]):
        pay = make_job({at: value}.pop)  # a second run would fail
        assert repr(pay(at)) == repr(pay(at)) == repr(wanted)


@pytest.mark.parametrize("codec", [pickle, (str, Decimal)])
def test_a_codec(make_job, codec):
    pay = make_job({17: Decimal("1.10")}.pop, codec=codec)
    assert pay() == pay() == Decimal("1.10")


def test_an_unusable_result_does_not_let_the_function_run_again(make_job):
    for value, codec, message in [
        (object(), None, "cannot be encoded .*object"),
        ("x" * (MAX_RESULT_BYTES - 1), None, "190,001 bytes"),
        (1, (int, int), "returned int"),
        ("x", (str, int), "cannot be decoded"),
    ]:
        pay = make_job({message: value}.pop, codec=codec)
        for wanted in (value, "none"):
            with pytest.raises(ResultUnavailable, match=f"but its result.*{message}") as caught:
                pay(message)
            assert getattr(caught.value, "result", "none") == wanted
            assert not hasattr(pickle.loads(pickle.dumps(caught.value)), "result")


def test_the_largest_result_fits_with_the_longest_name(make_job):
    name, value = "n" * (MAX_NAME_BYTES - 4), "x" * (MAX_RESULT_BYTES - 2)
    pay = make_job({name: value}.pop, fingerprint=True)
    assert pay(name, more=SECRET) == pay(name, more=SECRET) == value
    with pytest.raises(ValueError, match="at most 4,000 bytes"):
        pay(name + "n")


def test_foreign_data_is_no_result(make_job, valkey):
    raw(valkey, "SET", RECORD, "")
    with pytest.raises(ResultUnavailable, match="unknown format"):
        make_job()()


def test_after_an_exception_the_next_caller_runs(make_job):
    with pytest.raises(ZeroDivisionError):
        make_job(lambda _: 1 / 0)()
    assert make_job(blocking=False)() == 1


def test_a_holder_that_lost_its_lease_stores_nothing(make_job, valkey):
    with pytest.raises(LockLost) as caught:
        make_job(lambda _: raw(valkey, "DEL", "pay:17"))()
    assert caught.value.result == 1
    assert raw(valkey, "GET", RECORD) is None


def test_a_busy_lock_is_an_error_only_without_a_result(make_job, valkey, monkeypatch):
    raw(valkey, "SET", "pay:17", "other")
    pay, record_in = make_job(blocking=False), runs._record_from_votes
    with pytest.raises(LockTimeout):
        pay()

    def stored_after_the_read(votes):
        raw(valkey, "SET", RECORD, "text::5")
        return record_in(votes)

    monkeypatch.setattr(runs, "_record_from_votes", stored_after_the_read)
    assert pay() == 5


def test_other_arguments_are_an_error(make_job):
    pay = make_job(fingerprint=True)
    assert pay(a=1, b=2) == pay(17, more=None, b=2, a=1) == make_job()() == 1
    with pytest.raises(FingerprintMismatch, match="'pay:17' has already run"):
        pay(a=1, b=3)


def test_methods_and_recursion(decorator):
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
    for call in (lambda: Shop().endless(17), lambda: in_loop(partial(Shop().endless_async, 18))):
        with pytest.raises(LockError, match=r"already|itself"):
            call()


def test_a_cancelled_run_passes_to_a_waiter(decorator, valkey):
    began = asyncio.Event()

    @decorator()
    async def pay(order_id, caller):
        began.set()
        return caller or await asyncio.Future()

    async def main():
        first = asyncio.create_task(pay(17, 0))
        await began.wait()
        others = asyncio.gather(*(pay(17, caller) for caller in range(1, 20)))
        await pay(18, 1)  # meanwhile they find no result
        first.cancel()
        assert len(set(await others)) == 1
        assert await redbolt.asyncio.forget_result(valkey.url, "pay:17")
        assert await pay(17, 99) == 99

    in_loop(main)


def test_a_cancellation_after_the_return_keeps_the_result(decorator, valkey):
    @decorator()
    async def pay(order_id):
        raw(valkey, "SCRIPT", "FLUSH")  # so that the commit takes two requests
        asyncio.current_task().cancel()
        return 5

    async def main():
        with pytest.raises(asyncio.CancelledError):
            await asyncio.create_task(pay(17))
        assert raw(valkey, "MGET", RECORD, "pay:17") == [b"text::5", None]

    in_loop(main)


def test_forgetting_waits_for_a_run(make_job, valkey):
    def body(_):
        with ThreadPoolExecutor(1) as pool:
            return repr(pool.submit(redbolt.forget_result, valkey.url, "pay:17", blocking=False).exception())

    assert "LockTimeout" in make_job(body)()


def test_a_client_that_decodes_and_adds_a_prefix(make_job, valkey, caplog):
    class Tenant(redis.Redis):
        def set(self, name, *args, **options):
            return super().set(f"shop:{name}", *args, **options)

    with Tenant.from_url(valkey.url, decode_responses=True) as client:
        pay = make_job(client=client, prefix="shop:", codec=pickle)
        assert pay() == pay() == 1
        assert raw(valkey, "EXISTS", "redbolt_result:{shop:pay:17}")
        assert redbolt.forget_result(client, "pay:17", prefix="shop:")
    assert "decode" not in caplog.text


def test_wrong_arguments_fail_at_decoration(make_job, valkeys):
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
            make_job(**options)


@pytest.fixture(scope="module", params=["cluster", "sentinels"])
def group(request):
    with (
        LocalCluster(2, 0, node_timeout=30)
        if request.param == "cluster"
        else LocalSentinels(1, 1, down_after=30) as servers
    ):
        yield servers


@pytest.mark.slow
def test_results_are_kept_on_clusters_and_behind_sentinels(make_job, group):
    pay, names = make_job(client=group.url, name="{order_id}"), ["a", "{a}", "b", "x{b}"]
    assert [pay(name) for name in names * 2] == [1, 2, 3, 4] * 2
    assert all(redbolt.forget_result(group.url, name) for name in names)


CROWD = """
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
def test_processes_threads_and_tasks_at_once(engine_kind, valkey):
    command = [sys.executable, "-c", CROWD, valkey.url, engine_kind]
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
def test_after_a_killed_process_the_next_caller_runs(make_job, valkey):
    code = f"import os, redbolt; redbolt.idempotent({valkey.url!r}, 'pay:17')(os.kill)(os.getpid(), 9)"
    assert subprocess.run([sys.executable, "-c", code]).returncode == -9
    assert raw(valkey, "PEXPIRE", "pay:17", 100)  # instead of waiting for the whole lease
    assert make_job()() == 1


@pytest.mark.slow
def test_results_follow_isolated_locks(make_job):
    pay = make_job()
    assert pay() == 1
    with isolated_locks():
        assert pay() == pay() == 2
    assert pay() == 1
