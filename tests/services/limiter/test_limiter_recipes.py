"""The recipes examples/api_rate_limit.py and examples/prompt_batch.py, with several workers at once."""

import asyncio
import runpy
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

import redbolt
from tests.support.clients import SLACK, raw
from tests.support.timing_checks import timing_check

pytestmark = pytest.mark.slow

WORKERS = 3


def load_example(name):
    return SimpleNamespace(**runpy.run_path(str(Path(__file__).parents[3] / "examples" / name)))


@pytest.fixture(scope="module")
def api():
    return load_example("api_rate_limit.py")


@pytest.fixture(scope="module")
def batch():
    return load_example("prompt_batch.py")


def run_in_workers(coroutines):
    """Run each coroutine on an event loop and a thread of its own."""
    with ThreadPoolExecutor(len(coroutines)) as pool:
        return list(pool.map(asyncio.run, coroutines))


def test_each_user_gets_exactly_the_limit_from_all_workers(api, valkey):
    async def worker(app):
        return await asyncio.gather(api.send(app, user=1, requests=15), api.send(app, user=2, requests=15))

    # FastAPI builds an app under `warnings.catch_warnings`, which is not thread-safe.
    apps = [api.create_app(valkey.url, node_timeout=60) for _ in range(WORKERS)]
    by_worker = run_in_workers([worker(app) for app in apps])

    for user_responses in zip(*by_worker, strict=True):
        responses = [response for sent in user_responses for response in sent]
        granted = [response.headers for response in responses if response.status_code == 200]
        refused = [response.headers for response in responses if response.status_code == 429]

        assert api.statuses(responses) == {200: 20, 429: 25}
        assert {headers["X-RateLimit-Limit"] for headers in granted + refused} == {"20"}
        assert sorted(int(headers["X-RateLimit-Remaining"]) for headers in granted) == list(range(20))
        assert not any("Retry-After" in headers for headers in granted)
        assert {headers["X-RateLimit-Remaining"] for headers in refused} == {"0"}
        assert all(1 <= int(headers["Retry-After"]) <= 60 for headers in refused)


@pytest.mark.timing
@pytest.mark.parametrize("outage", ["kill", "pause"])
def test_requests_pass_quickly_while_the_server_is_down(api, valkey, outage, caplog):
    app = api.create_app(valkey.url)
    asyncio.run(api.send(app, user=1, requests=1))
    getattr(valkey, outage)()

    started = time.monotonic()
    responses = asyncio.run(api.send(app, user=1, requests=25))
    seconds = time.monotonic() - started

    assert api.statuses(responses) == {200: 25}
    assert not any("X-RateLimit-Remaining" in response.headers for response in responses)
    assert caplog.text.count("let through unchecked") == 25
    with timing_check():
        assert seconds < 0.8 * SLACK


def test_setup_error_is_raised_instead_of_bypassing_the_limit(api, valkey):
    raw(valkey, "SET", "api:1", "other data")

    with pytest.raises(redbolt.SetupError):
        asyncio.run(api.send(api.create_app(valkey.url, node_timeout=60), user=1, requests=1))


@pytest.mark.timing
@pytest.mark.parametrize(("words", "prompts_each"), [(1, 15), (445, 5)], ids=["requests", "tokens"])
def test_workers_share_both_quotas_of_the_provider(batch, valkey, words, prompts_each):
    provider = batch.Provider()
    batches = [
        [f"prompt {worker} {number}" + " word" * words for number in range(prompts_each)]
        for worker in range(WORKERS)
    ]

    answers = run_in_workers([batch.run_batch(valkey.url, provider, prompts) for prompts in batches])

    assert answers == [[prompt.upper() for prompt in prompts] for prompts in batches]
    assert len(provider.served) == WORKERS * prompts_each
    with timing_check():  # a worker that is stalled for longer than the margin sends its request late
        assert provider.refusals == 0
        three_windows = 3 * (batch.PERIOD + batch.MARGIN)
        assert provider.served[-1][0] - provider.served[0][0] < three_windows * SLACK


@pytest.mark.parametrize(("words", "served"), [(1, 20), (450, 6)], ids=["requests", "tokens"])
def test_simulated_api_provider_refuses_calls_over_each_quota(batch, monkeypatch, words, served):
    monkeypatch.setitem(batch.tokens_of.__globals__, "PERIOD", 600)
    provider = batch.Provider()

    async def flood():
        await asyncio.gather(*[provider.complete("word " * words) for _ in range(25)], return_exceptions=True)

    asyncio.run(flood())

    assert len(provider.served) == served
    assert provider.refusals == 25 - served
