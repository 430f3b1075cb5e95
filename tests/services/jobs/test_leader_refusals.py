"""A refusal ends no leader loop. Only a candidate that the servers have never answered raises it."""

import logging
import re
import threading
import time
import uuid
from contextlib import closing, contextmanager, suppress
from functools import partial
from traceback import clear_frames
from types import SimpleNamespace

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import NoNodeError
from kazoo.security import OPEN_ACL_UNSAFE, make_acl

import redbolt
import redbolt._services.jobs.election
import redbolt.zookeeper
from redbolt._services.jobs.leader import LeaderBase
from tests.locks.zookeeper.conftest import zookeepers
from tests.services.jobs.test_step_down import TIMEOUT, call, election
from tests.support.clients import eventually, raw
from tests.support.databases import mariadb, postgresql
from tests.support.docs import ROOT, block_with
from tests.support.event_loops import eventually_async

__all__ = ["election", "mariadb", "postgresql", "zookeepers"]
pytestmark = pytest.mark.slow
PAGES = ["docs/jobs.md", "docs/recipes.md"]


@contextmanager
def between(begin, end):
    begin()
    try:
        yield
    finally:
        end()


def on_valkey(request, name):
    valkey = request.getfixturevalue("valkey")
    raw(valkey, "ACL", "SETUSER", name, "on", ">secret", "~*", "&*", "+@all")

    def refuse():
        raw(valkey, "ACL", "SETUSER", name, "resetpass", ">other")
        raw(valkey, "CLIENT", "KILL", "USER", name)
        raw(valkey, "DEL", name)

    accept = partial(raw, valkey, "ACL", "SETUSER", name, ">secret")
    yield f"redis://{name}:secret@{valkey.host}:{valkey.port}", refuse, accept


def on_postgresql(request, name):
    database = request.getfixturevalue("postgresql")

    def refuse():
        database.admin("ALTER USER shop PASSWORD 'other'")
        database.end_sessions()

    yield database.url, refuse, partial(database.admin, "ALTER USER shop PASSWORD 'secret'")


def on_mariadb(request, name):
    database = request.getfixturevalue("mariadb")

    def refuse():
        database.admin("ALTER USER shop IDENTIFIED BY 'other'")
        database.end_sessions()

    yield database.url, refuse, partial(database.admin, "ALTER USER shop IDENTIFIED BY 'secret'")


def on_read_only_mariadb(request, name):
    database = request.getfixturevalue("mariadb")

    def refuse():
        database.admin("SET GLOBAL read_only = 1")
        database.end_sessions()

    yield database.url, refuse, partial(database.admin, "SET GLOBAL read_only = 0")


def on_zookeeper(request, name):
    url = request.getfixturevalue("zookeepers").url
    with closing(KazooClient(url.removeprefix("zk://"))) as admin:
        admin.start(TIMEOUT)
        path = f"/redbolt/{name}"
        admin.ensure_path(path)

        def refuse():
            admin.set_acls(path, [make_acl("world", "anyone", read=True, delete=True, admin=True)])
            for child in admin.get_children(path):
                with suppress(NoNodeError):  # a waiter has left
                    admin.delete(f"{path}/{child}")

        yield url, refuse, partial(admin.set_acls, path, OPEN_ACL_UNSAFE)
        admin.stop()
    redbolt.zookeeper.close()


@pytest.fixture(
    params=[
        on_valkey,
        pytest.param(on_postgresql, marks=pytest.mark.optional),
        pytest.param(on_mariadb, marks=pytest.mark.optional),
        pytest.param(on_read_only_mariadb, marks=pytest.mark.optional),
        pytest.param(on_zookeeper, marks=pytest.mark.peers),
    ]
)
def backend(request, forced_engine, monkeypatch):
    """A server that refuses its clients within ``with backend.refusing():``."""
    monkeypatch.setattr("redbolt._services.jobs.leader._ERROR_BACKOFF", 0.05)
    name = uuid.uuid4().hex
    with contextmanager(request.param)(request, name) as (url, refuse, accept):
        options = {"timeout": 2, "renew": True} if request.param is on_valkey else {"timeout": 2}
        yield SimpleNamespace(url=url, name=name, options=options, refusing=partial(between, refuse, accept))
        redbolt.close()


@pytest.fixture
def server(backend):
    return {"client": backend.url, "name": backend.name, **backend.options}


@pytest.fixture
def refused(monkeypatch):
    """The candidates that the servers have refused."""
    candidates, note_failure = set(), redbolt.election.Leader._note_failure

    def record(candidate, error):
        note_failure(candidate, error)
        if isinstance(error, redbolt.SetupError):
            candidates.add(candidate)
        clear_frames(error.__traceback__)  # pytest keeps the log record, and with it the waiter's pipe

    monkeypatch.setattr("redbolt._services.jobs.leader.LeaderBase._note_failure", record)
    yield candidates
    candidates.clear()


@pytest.mark.gate
@pytest.mark.parametrize("backend", [on_valkey], indirect=True)
def test_standby_that_has_only_found_the_lock_taken_outlasts_a_refusal(election, backend, valkey, refused):
    async def scenario(add_candidate):
        raw(valkey, "SET", backend.name, "another leader", "PX", 600_000)
        standby = await add_candidate()
        await eventually_async(lambda: raw(valkey, "EXISTS", f"redbolt_queue:{{{backend.name}}}"), TIMEOUT)
        with backend.refusing():
            await eventually_async(lambda: refused, TIMEOUT)
            assert not await call(standby.wait, 0)
        assert await call(standby.wait, TIMEOUT)

    election(scenario)


def test_leader_and_standby_only_log_a_refusal(election, backend, refused, caplog):
    async def scenario(add_candidate):
        first = await add_candidate()
        assert await call(first.wait, TIMEOUT)
        standby = await add_candidate()
        assert not await call(standby.wait, 1)
        with backend.refusing():
            await eventually_async(lambda: refused == {first, standby}, TIMEOUT)
            assert not await call(first.wait, 0.1)
            assert not await call(standby.wait, 0.1)
        await call(first.close)
        assert await call(standby.wait, TIMEOUT)

    election(scenario)
    assert "cannot join the leader election" in caplog.text


def test_each_candidate_raises_a_refusal_at_the_start(election, backend):
    async def scenario(add_candidate):
        with backend.refusing():
            candidates = [await add_candidate() for _ in range(4)]
            for candidate in candidates:
                with pytest.raises(redbolt.SetupError):
                    await call(candidate.wait, TIMEOUT)
        await eventually_async(lambda: any(candidate.leads for candidate in candidates), TIMEOUT)

    election(scenario)


@pytest.fixture(params=PAGES)
def recipe(request, backend, background, monkeypatch):
    """A page's leader loop, which ``start`` runs in the background. Each step of its work sets ``steps``."""
    steps, candidates = threading.Event(), []

    def join(url, name):
        candidates.append(redbolt.election.Leader(backend.url, backend.name, **backend.options))
        return candidates[0]

    def step():
        steps.set()
        threading.Event().wait(0.01)

    def start(before_loop=""):
        code = block_with(request.param, "redbolt.leader(").replace("signal.signal(", "(")
        code = code.replace("break  #", "step()  #").replace("time.sleep(1)", "step()")
        code = re.sub(r"( +)while me.wait", rf"\1{before_loop}\n\g<0>", code)
        code += "\nrun_scheduler()" * ("def " in code)
        return background.submit(exec, code, {"step": step, "time": time})

    def close():
        for candidate in candidates:
            candidate.close()
            candidate._thread.join(TIMEOUT)

    monkeypatch.setattr(redbolt, "leader", join)
    yield SimpleNamespace(start=start, steps=steps, close=close)
    close()


def test_recipe_raises_a_refusal_at_the_start(backend, recipe):
    with backend.refusing(), pytest.raises(redbolt.SetupError):
        recipe.start().result(TIMEOUT)
    assert not recipe.steps.is_set()


def test_recipe_outlasts_a_later_refusal(backend, refused, recipe):
    loop = recipe.start()
    assert recipe.steps.wait(TIMEOUT)
    with backend.refusing():
        eventually(lambda: refused, TIMEOUT)
        recipe.steps.clear()
    assert recipe.steps.wait(TIMEOUT)
    assert not loop.done()
    recipe.close()
    loop.result(TIMEOUT)


def test_recipe_with_the_advised_line_outlasts_a_refusal_at_the_start(backend, refused, recipe):
    [advice] = re.findall(r"`(while not me.leads.*?)`", (ROOT / "docs/jobs.md").read_text())
    with backend.refusing():
        loop = recipe.start(before_loop=advice)
        eventually(lambda: refused, TIMEOUT)
    assert recipe.steps.wait(TIMEOUT)
    assert not loop.done()
    recipe.close()
    loop.result(TIMEOUT)


@pytest.fixture
def events():
    seen = []
    end = redbolt.observe(lambda event: seen.append(event.what))
    yield seen
    end()


@pytest.mark.gate(whole=True)
@pytest.mark.parametrize("backend", [on_valkey], indirect=True)
@pytest.mark.parametrize("minutes", [0, 1])
def test_outage_at_the_start_is_logged_like_a_waiters(
    election, proxy, events, clock, caplog, monkeypatch, minutes
):
    caplog.set_level(logging.INFO, "redbolt")
    monkeypatch.setattr("redbolt._services.jobs.leader._QUIET_START_NS", 0)
    spans = []
    monkeypatch.setattr("redbolt._base.events.span_observers", (spans.append,))
    failures, note_failure = [], LeaderBase._note_failure
    monkeypatch.setattr(LeaderBase, "_note_failure", lambda *call: failures.append(note_failure(*call)))

    async def scenario(add_candidate):
        proxy.refuse()
        candidate = await add_candidate(client=proxy.url)
        await eventually_async(lambda: len(failures) > 3, TIMEOUT)
        clock(60 * minutes)
        await eventually_async(lambda: len(caplog.records) > minutes, TIMEOUT)
        proxy.accept()
        assert await call(candidate.wait, TIMEOUT)
        assert events == ["failed"] * minutes + ["acquired"]
        assert sum(isinstance(span.error, redbolt.NodesUnavailable) for span in spans) == minutes

    election(scenario)
    assert [record.levelname for record in caplog.records] == ["WARNING"] * (1 + minutes) + ["INFO"]
    assert "available again" in caplog.messages[-1]


@pytest.mark.gate
@pytest.mark.parametrize("backend", [on_valkey], indirect=True)
def test_standby_counts_no_refusal_but_a_wrong_setup_counts(election, backend, valkey, events):
    async def scenario(add_candidate):
        with backend.refusing():
            raw(valkey, "SET", backend.name, "another leader", "PX", 600_000)
            standby = await add_candidate()
            with pytest.raises(redbolt.SetupError):
                await call(standby.wait, TIMEOUT)
        await eventually_async(lambda: raw(valkey, "EXISTS", f"redbolt_queue:{{{backend.name}}}"), TIMEOUT)
        assert set(events) == {"failed"}

    election(scenario)


def test_brief_outage_at_the_start_is_not_logged(proxy, caplog, monkeypatch):
    monkeypatch.setattr("redbolt._services.jobs.leader._QUIET_START_NS", 600_000_000_000)
    proxy.refuse()
    with redbolt.election.Leader(proxy.url, "name") as leader:
        eventually(lambda: leader._rejoin_delay)
        proxy.accept()
        assert leader.wait(TIMEOUT)
    assert not caplog.messages
