"""A leader resigns when its process exits."""

import os
import signal
import subprocess
import sys

import pytest

from tests.project.test_recipes_under_load import gunicorn
from tests.support.clients import SLACK, eventually, raw
from tests.support.docs import blocks

pytestmark = pytest.mark.slow
TIMEOUT = 20 * SLACK
PRELUDE = """
import asyncio, os, sys, threading, redbolt, redbolt.asyncio
leads = threading.Event()

def join(api, on_change=print):
    return api.leader(sys.argv[1], "worker", on_change, engine=sys.argv[2], timeout=600, renew=True)

async def lead():
    global me
    me = await join(redbolt.asyncio).__aenter__()
    await me.wait()
    leads.set()
"""
LOOP_IN_THREAD = """
loop = asyncio.new_event_loop()
threading.Thread(target=loop.run_forever, daemon=True).start()
asyncio.run_coroutine_threadsafe(lead(), loop).result()
"""
STOPPED_LOOP = "loop = asyncio.new_event_loop(); loop.run_until_complete(lead())"


def run(valkey, engine_kind, code):
    command = [sys.executable, "-c", PRELUDE + code, valkey.url, engine_kind]
    return subprocess.check_output(command, text=True, timeout=TIMEOUT).split()


@pytest.mark.parametrize(
    ("code", "changes"),
    [
        pytest.param("join(redbolt).wait()", ["True", "False"], id="thread"),
        pytest.param("asyncio.run(lead())", ["True", "False"], id="asyncio.run"),
        pytest.param(LOOP_IN_THREAD, ["True", "False"], id="loop in a daemon thread"),
        pytest.param(STOPPED_LOOP, ["True"], id="stopped loop"),
        pytest.param(f"{STOPPED_LOOP}; loop.close()", ["True"], id="closed loop"),
    ],
)
def test_the_lock_does_not_outlive_the_process(valkey, engine_kind, code, changes):
    assert run(valkey, engine_kind, code) == changes
    eventually(lambda: not raw(valkey, "EXISTS", "worker"))


def test_hung_callback_keeps_the_lock_but_does_not_block_process_exit(valkey, engine_kind):
    run(valkey, engine_kind, "join(redbolt, lambda _: threading.Event().wait()).wait()")
    assert raw(valkey, "EXISTS", "worker")


@pytest.mark.parametrize("code", ["join(redbolt).wait()", STOPPED_LOOP], ids=["threads", "tasks"])
def test_exit_of_a_forked_child_does_not_release_the_parents_lock(valkey, engine_kind, code):
    run(valkey, engine_kind, f"{code}\nif os.fork(): os.wait(); os._exit(0)")
    assert raw(valkey, "EXISTS", "worker")


def example(valkey, page, word):
    (code,) = (block.code for block in blocks(page) if word in block.code)
    return code.replace('"redis://localhost:6379"', repr(valkey.url))


def test_documented_sigterm_handler_releases_the_lock(valkey):
    code = example(valkey, "docs/jobs.md", "SIGTERM").replace("break", "os.write(1, b'x'); time.sleep(0.1)")
    with subprocess.Popen([sys.executable, "-c", f"import os, time\n{code}"], stdout=subprocess.PIPE) as host:
        assert host.stdout.read(1)
        host.terminate()
        host.wait(TIMEOUT)
    assert not raw(valkey, "EXISTS", "worker")


def test_another_worker_of_gunicorn_takes_over(valkey, tmp_path):
    (tmp_path / "shop.py").write_text("def app(environ, start_response): ...")
    code = example(valkey, "docs/recipes.md", "post_worker_init")
    code = code.replace('"scheduler"', '"scheduler", timeout=600, renew=True')
    code = code.replace(
        "time.sleep(1)", f"redis.from_url({valkey.url!r}).set('pid', os.getpid()); time.sleep(1)"
    )
    with gunicorn(tmp_path, f"import os, redis\n{code}"):
        first = eventually(lambda: raw(valkey, "GET", "pid"), TIMEOUT)
        os.kill(int(first), signal.SIGTERM)
        eventually(lambda: raw(valkey, "GET", "pid") != first, TIMEOUT)
