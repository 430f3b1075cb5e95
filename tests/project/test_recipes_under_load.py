"""Each recipe of docs/recipes.md, as it is printed, with more requests than workers."""

import asyncio
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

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
    (tmp_path / "gunicorn.conf.py").write_text(scheduler + "control_socket_disable = True\n")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-m", "gunicorn", "--preload", f"--workers={WORKERS}"]
        command += [f"--bind=fd://{listener.fileno()}", "--graceful-timeout=2", "shop:app"]
        with subprocess.Popen(command, cwd=tmp_path, pass_fds=[listener.fileno()]) as server:
            try:
                asyncio.run(pay_all(f"http://127.0.0.1:{listener.getsockname()[1]}"))
                eventually(lambda: raw(valkey, "SCARD", "leaders") == 1)
            finally:
                server.terminate()
    assert runs(valkey) == REQUESTS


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
