"""Each recipe of docs/recipes.md, as it is printed, with more requests than workers."""

import asyncio
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import httpx
import pytest

import redbolt
from tests.support.clients import SLACK, eventually, raw
from tests.support.docs import blocks

pytestmark = pytest.mark.slow
REQUESTS, WORKERS, LIMIT = 60, 4, 30 * SLACK  # FastAPI has 40 threads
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


@pytest.fixture
def recipe(valkey):
    def source(statement, work="work()"):
        """The recipe that has a statement, with some work before that statement."""
        (code,) = (block.code for block in blocks("docs/recipes.md") if statement in block.code)
        code = code.replace("redis://localhost:6379", valkey.url).replace(statement, f"{work}; {statement}")
        return WORK.format(url=valkey.url) + code.replace("blocking_timeout=2", f"blocking_timeout={LIMIT}")

    return source


def load(source):
    names = {"__name__": "shop"}
    exec(source, names)
    return names


def runs(valkey):
    """How often the work was done; no update may be lost."""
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
    client = httpx.AsyncClient(base_url=url, transport=transport, timeout=LIMIT, trust_env=False)
    async with client, asyncio.timeout(LIMIT):
        answers = await asyncio.gather(*(client.post("/orders/17/pay") for _ in range(REQUESTS)))
    assert {answer.status_code for answer in answers} == {200}


@pytest.mark.parametrize("endpoint", ["async def pay", "def pay"])
def test_fastapi(recipe, valkey, endpoint):
    work = "await __import__('asyncio').to_thread(work)" if "async" in endpoint else "work()"
    app = load(recipe('return {"paid"', work).replace("async def pay", endpoint))["app"]
    asyncio.run(pay_all("http://127.0.0.1", httpx.ASGITransport(app)))
    assert runs(valkey) == REQUESTS


@pytest.mark.parametrize(
    ("statement", "setup"), [("body = ", ""), ('return JsonResponse({"paid"', DJANGO)], ids=["wsgi", "django"]
)
def test_gunicorn_with_a_scheduler(recipe, valkey, tmp_path, statement, setup):
    (tmp_path / "shop.py").write_text(recipe(statement) + setup)
    scheduler = recipe(
        "time.sleep(1)", f"import os; redis.from_url({valkey.url!r}).sadd('leaders', os.getpid())"
    )
    with gunicorn(tmp_path, scheduler + "preload_app = True") as url:
        asyncio.run(pay_all(url))
        eventually(lambda: raw(valkey, "SCARD", "leaders") == 1)
    assert runs(valkey) == REQUESTS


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
        scraped = httpx.get(f"{url}/metrics", timeout=LIMIT, trust_env=False).text
    assert f'redbolt_hold_seconds_count{{lock="lock:order:*",type="Lock"}} {REQUESTS}.0' in scraped


def test_django_redis_and_redbolt_exclude_each_other(recipe, valkey):
    crowd = f"""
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
    subprocess.run([sys.executable, "-c", recipe('print("refunding"') + crowd], check=True, timeout=LIMIT)
    assert runs(valkey) == REQUESTS


def test_a_cron_job_runs_once(recipe, valkey):
    script = recipe('print("fetching').replace("*/5 * * * *", "@yearly")  # no second run becomes due
    with ThreadPoolExecutor(WORKERS) as hosts:
        list(hosts.map(load, [script] * REQUESTS, timeout=LIMIT))
    assert runs(valkey) == 1


@pytest.mark.parametrize("kind", ["django", "celery", "cron"])
def test_jobs_that_give_up(recipe, valkey, kind):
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
            list(workers.map(attempt, range(REQUESTS), timeout=LIMIT))
        assert runs(valkey) == 0
        list(workers.map(attempt, range(REQUESTS), timeout=LIMIT))
    assert runs(valkey) > 0
    assert raw(valkey, "EXISTS", name) == 0


def test_a_celery_task_is_queued_once(recipe, valkey):
    crowd = f"""
from concurrent.futures import ThreadPoolExecutor
assert len(set(ThreadPoolExecutor({WORKERS}).map(queue_invoice, [18] * {REQUESTS}))) == 1
"""
    subprocess.run([sys.executable, "-c", recipe("return send_invoice") + crowd], check=True, timeout=LIMIT)
    assert raw(valkey, "LLEN", "celery") == runs(valkey) == 2  # the recipe's own order, and this one
