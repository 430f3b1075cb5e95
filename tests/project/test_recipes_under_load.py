"""Each recipe of docs/recipes.md, as it is printed, with more requests than workers."""

import asyncio
import os
import signal
import socket
import struct
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Annotated
from unittest import mock

import httpx
import pytest
from fastapi import Depends, FastAPI
from prometheus_client import CollectorRegistry, multiprocess

import redbolt
from tests.support.clients import SLACK, eventually, raw
from tests.support.docs import ROOT, block_with, blocks

pytestmark = pytest.mark.slow
REQUESTS, WORKERS, TIMEOUT = 60, 4, 30 * SLACK  # the requests outnumber FastAPI's 40 threads
WORK = """
import redis

def work():
    with redis.Redis.from_url({url!r}) as shop:
        shop.set("count", int(shop.get("count") or 0) + 1)  # loses updates without a lock
        shop.incr("runs")
"""
DJANGO = """
import django.conf, django.core.wsgi, django.urls
django.conf.settings.configure(
    ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], SECRET_KEY="test",
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
)
urlpatterns = [django.urls.path("orders/<int:order>/pay", pay)]
app = django.core.wsgi.get_wsgi_application()
"""
WAITER = """
import os, pathlib, redbolt.prometheus
redbolt.prometheus.export()

def app(environ, start_response):
    pathlib.Path("pid").write_text(str(os.getpid()))
    redbolt.Lock({url!r}, "order").acquire()
"""
LOGIN = """
import types

def pay(request, order):  # the number in the URL stands in for a login
    request.user = types.SimpleNamespace(pk=order)
    return search(request)
"""


@pytest.fixture
def recipe(valkey):
    def source(statement, work="work()"):
        """Return the recipe that contains ``statement``, with ``work`` inserted before that statement."""
        (code,) = (block.code for block in blocks("docs/recipes.md") if statement in block.code)
        code = code.replace("redis://localhost:6379", valkey.url).replace(statement, f"{work}; {statement}")
        return WORK.format(url=valkey.url) + code.replace("blocking_timeout=2", f"blocking_timeout={TIMEOUT}")

    return source


def load(source):
    names = {"__name__": "shop"}
    exec(source, names)
    return names


def run_count(valkey):
    """Return how many times `work` has run, and assert that no update was lost."""
    count, done = raw(valkey, "MGET", "count", "runs")
    assert count == done
    return int(done)


@contextmanager
def gunicorn(folder, config):
    """Serve the folder's shop.py, and yield its URL."""
    (folder / "gunicorn.conf.py").write_text(f"{config}\ncontrol_socket_disable = True\n")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-m", "gunicorn", f"--workers={WORKERS}"]
        command += [f"--bind=fd://{listener.fileno()}", "--graceful-timeout=2", "shop:app"]
        with subprocess.Popen(command, cwd=folder, pass_fds=[listener.fileno()]) as server:
            try:
                yield f"http://127.0.0.1:{listener.getsockname()[1]}"
            finally:
                server.terminate()


async def pay_all(url, transport=None):
    client = httpx.AsyncClient(base_url=url, transport=transport, timeout=TIMEOUT, trust_env=False)
    async with client, asyncio.timeout(TIMEOUT):
        responses = await asyncio.gather(*(client.post("/orders/17/pay") for _ in range(REQUESTS)))
    assert {response.status_code for response in responses} == {200}


@pytest.mark.parametrize("endpoint", ["async def pay", "def pay"])
def test_fastapi_recipe_loses_no_update_under_load(recipe, valkey, endpoint):
    work = "await __import__('asyncio').to_thread(work)" if "async" in endpoint else "work()"
    app = load(recipe('return {"paid"', work).replace("async def pay", endpoint))["app"]
    asyncio.run(pay_all("http://127.0.0.1", httpx.ASGITransport(app)))
    assert run_count(valkey) == REQUESTS


@pytest.mark.gate(whole=True)
@pytest.mark.parametrize("endpoint", ["async def pay", "def pay"])
def test_endpoint_of_the_fastapi_recipe_sees_that_its_lock_is_held(recipe, endpoint):
    app = load(recipe('return {"paid"', "assert lock.held").replace("async def pay", endpoint))["app"]
    asyncio.run(pay_all("http://127.0.0.1", httpx.ASGITransport(app)))


@pytest.fixture
def ticket_shop(valkey, monkeypatch):
    """``ticket_shop(requests)`` sends each (method, path) to all workers at once, and returns the
    responses.
    """
    monkeypatch.setenv("SHOP_REDIS", valkey.url)
    source = (ROOT / "examples/ticket_shop.py").read_text()
    source = source.replace('keep="7d"', f'keep="7d", node_timeout={TIMEOUT}')
    apps = [load(source)["app"] for _ in range(WORKERS)]

    async def send(app, requests):
        async with httpx.AsyncClient(
            base_url="http://127.0.0.1", transport=httpx.ASGITransport(app)
        ) as client:
            return await asyncio.gather(*(client.request(*request) for request in requests))

    def send_to_all(requests):
        with ThreadPoolExecutor(WORKERS) as workers:
            by_worker = workers.map(asyncio.run, [send(app, requests) for app in apps], timeout=TIMEOUT)
            return list(zip(*by_worker, strict=True))

    return send_to_all


def statuses(responses):
    return {response.status_code for response in responses}


def test_a_ticket_shop_sells_each_ticket_once(ticket_shop, valkey):
    stock = redbolt.Stock(valkey.url, node_timeout=TIMEOUT)
    stock.add({"ticket": 31})
    orders = range(30)

    responses = ticket_shop([("PUT", f"/orders/{order}?customer={order % 10}&tickets=2") for order in orders])
    reserved = [order for order in orders if statuses(responses[order]) == {200}]
    assert len(reserved) == 15
    assert sum(statuses(duplicates) == {409} for duplicates in responses) == 15
    assert max(Counter(order % 10 for order in reserved).values()) == 2
    assert stock.available("ticket") == 1

    paid, unpaid = reserved[:10], reserved[10:]
    ticket_shop([("POST", f"/webhooks/{order}/succeeded") for order in paid])
    failures = ticket_shop([("POST", f"/webhooks/{order}/failed") for order in reserved])
    assert sum(response.json()["released"] for duplicates in failures for response in duplicates) == len(
        unpaid
    )

    late = ticket_shop([("POST", f"/webhooks/{order}/succeeded") for order in reserved])
    states = [{response.json()["order"] for response in duplicates} for duplicates in late]
    assert states == [{"sold"}] * len(paid) + [{"cancelled"}] * len(unpaid)
    assert stock.counts(["ticket"])["ticket"] == redbolt.Count(available=11, reserved=0)


def test_a_ticket_shop_keeps_a_customer_within_the_limit(ticket_shop, valkey):
    stock = redbolt.Stock(valkey.url, node_timeout=TIMEOUT)
    stock.add({"ticket": 100})

    responses = ticket_shop([("PUT", f"/orders/{order}?customer=ann&tickets=1") for order in range(10)])

    assert sum(statuses(duplicates) == {200} for duplicates in responses) == 4
    assert stock.available("ticket") == 96


@pytest.mark.parametrize("error", [redbolt.NodesUnavailable, redbolt.OutcomeUnknown])
def test_ticket_shop_returns_503_in_an_outage(ticket_shop, error):
    with mock.patch("redbolt.asyncio.Stock.confirm", side_effect=error("no answer")):
        (responses,) = ticket_shop([("POST", "/webhooks/1/succeeded")])
    assert statuses(responses) == {503}


def test_per_user_rate_limit_is_shared_by_all_workers(recipe, valkey, tmp_path):
    view = recipe('return JsonResponse({"results"', f"redis.from_url({valkey.url!r}).incr('runs')")
    view = view.replace('"20/min"', f'"20/day", node_timeout={TIMEOUT}')  # no window ends during the test
    (tmp_path / "shop.py").write_text(view + LOGIN + DJANGO)
    users = [1, 2] * (REQUESTS // 2)

    async def search_all(url):
        async with httpx.AsyncClient(base_url=url, timeout=TIMEOUT, trust_env=False) as client:
            return await asyncio.gather(*(client.get(f"/orders/{user}/pay") for user in users))

    with gunicorn(tmp_path, "preload_app = True") as url:
        responses = asyncio.run(search_all(url))

    outcomes = Counter(zip(users, (response.status_code for response in responses), strict=True))
    assert outcomes == {(1, 200): 20, (2, 200): 20, (1, 429): 10, (2, 429): 10}
    assert all(("Retry-After" in response.headers) == (response.status_code == 429) for response in responses)
    assert raw(valkey, "GET", "runs") == b"40"


@pytest.mark.parametrize(
    ("statement", "setup"),
    [('status, body = "200', ""), ('return JsonResponse({"paid"', DJANGO)],
    ids=["wsgi", "django"],
)
def test_gunicorn_workers_lose_no_update_and_elect_one_scheduler(recipe, valkey, tmp_path, statement, setup):
    (tmp_path / "shop.py").write_text(recipe(statement) + setup)
    scheduler = recipe(
        "time.sleep(1)", f"import os; redis.from_url({valkey.url!r}).sadd('leaders', os.getpid())"
    )
    with gunicorn(tmp_path, scheduler + "preload_app = True") as url:
        asyncio.run(pay_all(url))
        eventually(lambda: raw(valkey, "SCARD", "leaders") == 1)
    assert run_count(valkey) == REQUESTS


@pytest.mark.parametrize(
    "config", ["", f"preload_app = True; max_requests = {REQUESTS // WORKERS}"], ids=["default", "recycled"]
)
def test_prometheus_counts_the_locks_of_all_workers(recipe, tmp_path, monkeypatch, config):
    monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", str(tmp_path))
    shop = recipe('return JsonResponse({"paid"') + DJANGO
    metrics = recipe("return HttpResponse", "pass").replace("urlpatterns =", "urlpatterns +=")
    (tmp_path / "shop.py").write_text(shop + metrics)
    with gunicorn(tmp_path, config) as url:
        asyncio.run(pay_all(url))
        scraped = httpx.get(f"{url}/metrics", timeout=TIMEOUT, trust_env=False).text
    assert f'redbolt_hold_seconds_count{{lock="lock:order:*",type="Lock"}} {REQUESTS}.0' in scraped


def test_prometheus_forgets_a_waiter_that_was_killed(recipe, valkey, tmp_path, monkeypatch):
    monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", str(tmp_path))
    (tmp_path / "shop.py").write_text(WAITER.format(url=valkey.url))
    registry = CollectorRegistry()
    multiprocess.MultiProcessCollector(registry)

    def waiting():
        with suppress(struct.error):  # a worker has created its file, but not filled it yet
            return registry.get_sample_value("redbolt_waiting", {"lock": "order", "type": "Lock"}) or 0

    config = recipe("multiprocess.mark_process_dead", "pass")
    with redbolt.Lock(valkey.url, "order"), gunicorn(tmp_path, config) as url:
        with socket.create_connection(("127.0.0.1", httpx.URL(url).port)) as buyer:
            buyer.sendall(b"GET / HTTP/1.0\r\n\r\n")
            eventually(lambda: waiting() == 1, TIMEOUT)
            os.kill(int((tmp_path / "pid").read_text()), signal.SIGKILL)
            eventually(lambda: waiting() == 0)


def test_django_redis_and_redbolt_exclude_each_other(recipe, valkey):
    load_program = f"""
from concurrent.futures import ThreadPoolExecutor
from django.conf import settings
default = dict(BACKEND="django_redis.cache.RedisCache", LOCATION={valkey.url!r})
settings.configure(CACHES=dict(default=default))

def old_refund(order):
    with cache.lock("lock:order:17", sleep=0.005):
        assert order_lock(order).locked()
        assert not redbolt.Lock(get_redis_connection(), "lock:order:17").locked()
        work()

list(ThreadPoolExecutor({WORKERS}).map(lambda call: call(17), [refund, old_refund] * {REQUESTS // 2}))
"""
    subprocess.run(
        [sys.executable, "-c", recipe('print("refunding"') + load_program], check=True, timeout=TIMEOUT
    )
    assert run_count(valkey) == REQUESTS


def test_a_cron_job_runs_once(valkey):
    code = block_with("docs/jobs.md", "0 2 * * 1-5").replace("redis://localhost:6379", valkey.url)
    # Use a yearly schedule, so that no second run becomes due during the test.
    script = WORK.format(url=valkey.url) + code.replace("0 2 * * 1-5", "@yearly").replace('"sent"', "work()")
    with ThreadPoolExecutor(WORKERS) as hosts:
        list(hosts.map(load, [script] * REQUESTS, timeout=TIMEOUT))
    assert run_count(valkey) == 1


@pytest.mark.parametrize("kind", ["django", "celery", "cron"])
def test_non_blocking_jobs_are_skipped_while_the_lock_is_held(recipe, valkey, kind):
    name, refusals = "rebuild-index", ()
    if kind == "django":
        names = load(recipe("self.stdout.write"))
        job, refusals = names["Command"]().handle, [names["CommandError"]]
    elif kind == "celery":
        job = load(recipe('return "rebuilt"'))["rebuild_index"].run
    else:
        script = recipe('print("importing")')
        job, name, refusals = lambda: load(script), "import-prices", [SystemExit]

    def attempt(_):
        with suppress(*refusals):
            job()

    raw(valkey, "MSET", "count", 0, "runs", 0)
    with ThreadPoolExecutor(WORKERS) as workers:
        with redbolt.Lock(valkey.url, name):
            list(workers.map(attempt, range(REQUESTS), timeout=TIMEOUT))
        assert run_count(valkey) == 0
        list(workers.map(attempt, range(REQUESTS), timeout=TIMEOUT))
    assert run_count(valkey) > 0
    assert raw(valkey, "EXISTS", name) == 0


def test_a_celery_task_is_queued_once(recipe, valkey):
    load_program = f"""
from concurrent.futures import ThreadPoolExecutor
assert len(set(ThreadPoolExecutor({WORKERS}).map(queue_invoice, [18] * {REQUESTS}))) == 1
"""
    subprocess.run(
        [sys.executable, "-c", recipe("return send_invoice") + load_program], check=True, timeout=TIMEOUT
    )
    # One task is from the recipe's own example call, and one is for order 18.
    assert raw(valkey, "LLEN", "celery") == run_count(valkey) == 2


@pytest.mark.gate
@pytest.mark.parametrize("scope", [None, "function"])
def test_fastapi_recipe_holds_the_lock_while_a_dependency_commits(recipe, valkey, scope):
    order_lock = load(recipe('return {"paid"', "pass"))["OrderLock"]
    stock, sold = {"available": 20}, []

    async def open_session():
        session = dict(stock)
        yield session
        assert await asyncio.to_thread(raw, valkey, "EXISTS", "lock:order:17")
        stock.update(session)

    app = FastAPI()

    @app.post("/orders/{order}/pay")
    async def buy(lock: order_lock, session: Annotated[dict, Depends(open_session, scope=scope)]):
        if session["available"]:
            session["available"] -= 1
            sold.append(1)

    asyncio.run(pay_all("http://127.0.0.1", httpx.ASGITransport(app)))
    assert len(sold) == 20
