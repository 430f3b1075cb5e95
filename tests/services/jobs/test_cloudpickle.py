"""Decorated functions can be sent to workers with cloudpickle, as joblib, Dask and Ray do.

cloudpickle stores a wrapper's code together with the globals that it names, and fails on an unresolved lazy
import. So both sides run in fresh processes, where nothing has resolved one yet.
"""

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.gate(whole=True)]

DECORATORS = {
    "locked": "redbolt.locked(url, 'pay:{order}')",
    "once": "redbolt.once(url, 'pay:{order}', every=60)",
    "cron": "redbolt.once(url, 'pay:{order}', cron='* * * * *', tz='UTC')",
    "idempotent": "redbolt.idempotent(url, 'pay:{order}', keep=60, fingerprint=True)",
    "limiter": "module.RateLimiter(url, 'pay', '100/s')",
    "connect-locked": "module.connect(url).locked('pay:{order}')",
    "connect-once": "module.connect(url).once('pay:{order}', every=60)",
    "connect-idempotent": "module.connect(url).idempotent('pay:{order}', keep=60)",
}
SENDER = """
import importlib, sys, cloudpickle, redbolt

url, api, decorator = sys.argv[1:]
module = importlib.import_module(api)

def pay(order):
    return order

async def pay_in_task(order):
    return order

function = pay if module is redbolt else pay_in_task
sys.stdout.buffer.write(cloudpickle.dumps(eval(decorator)(function)))
"""
WORKER = """
import asyncio, inspect, pickle, sys

result = pickle.load(sys.stdin.buffer)(order=7)
print(asyncio.run(result) if inspect.iscoroutine(result) else result)
"""


@pytest.mark.parametrize("decorator", DECORATORS.values(), ids=DECORATORS)
def test_function_that_was_never_called_runs_in_a_worker(valkey, module, decorator):
    pickled = subprocess.check_output([sys.executable, "-c", SENDER, valkey.url, module.__name__, decorator])

    assert subprocess.check_output([sys.executable, "-c", WORKER], input=pickled).strip() == b"7"
