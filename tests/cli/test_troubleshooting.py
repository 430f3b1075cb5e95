"""The steps of docs/troubleshooting.md: cause the symptom, run the page's command, and find its words."""

import json
import os
import re
import shlex
import shutil
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

import redbolt
import redbolt.sql
from redbolt._cli import commands
from redbolt.local import LocalNodes
from tests.support.clients import PATIENT, eventually, our_sockets, raw
from tests.support.command_line import invoke
from tests.support.databases import postgresql  # noqa: F401
from tests.support.rivals import Rivals

PAGE = (Path(__file__).parents[2] / "docs" / "troubleshooting.md").read_text(encoding="utf-8")
ARTICLES = [f"article number {number}" for number in range(20)]


def on_page(words):
    assert f"`{words}`" in PAGE
    return words


def step(url, command, *more):
    """The output of a command of the page."""
    on_page(f"redbolt {command}")
    words = shlex.split(command.replace("NAME", "name").replace("PART", "nam").replace("ARTICLE", "chair"))
    return invoke(url, *words, *more).output


def new_lock(url, name="name", timeout=40, **options):
    return redbolt.Lock(url, name, timeout, node_timeout=PATIENT, **options)


def run_job(url, work=lambda: None):
    redbolt.once(url, "name", every=3600, node_timeout=PATIENT)(work)()


@pytest.fixture(autouse=True)
def on_terminal(monkeypatch):
    """The page's reader types the commands. ``test_where.py`` tries a real terminal, and none."""
    monkeypatch.setattr("redbolt._cli.output._is_on_terminal", lambda: True)


@pytest.fixture
def watch(monkeypatch):
    """The lines of ``watch``, with an action in the place of each of its pauses."""

    def lines(url, *actions):
        left = list(actions)

        def pause(seconds):
            if not left:
                raise KeyboardInterrupt
            left.pop(0)()

        monkeypatch.setattr(commands, "time", SimpleNamespace(sleep=pause, strftime=time.strftime))
        return step(url, "watch NAME").splitlines()

    return lines


@pytest.fixture
def own_server():
    with LocalNodes() as nodes:
        yield nodes[0]
        redbolt.close()


# ---- A lock stays taken ----


def test_a_live_holder_is_named_and_renewed(valkey, watch):
    with new_lock(valkey.url) as lock:
        assert re.search(
            rf"process {os.getpid()} on .*test_troubleshooting.py:", step(valkey.url, "who NAME")
        )
        raw(valkey, "PEXPIRE", "name", 20_000)  # half of the lease has passed
        lines = watch(valkey.url, lock.reacquire, lambda: None)
    assert [line.endswith(on_page("renewed")) for line in lines] == [False, True]


def test_a_dead_holder_is_not_renewed_and_can_be_unlocked(valkey, watch):
    with new_lock(valkey.url) as lock:
        token = lock.lease.token
    raw(valkey, "SET", "name", token, "EX", 40)  # what a killed process leaves
    [line] = watch(valkey.url, lambda: None)
    assert line.endswith("s left")
    with pytest.raises(redbolt.LockTimeout), new_lock(valkey.url, blocking=False):
        pass
    assert step(valkey.url, "unlock NAME", "--yes").endswith(": released\n")
    assert not lock.locked()


def test_data_is_a_guess(valkey):
    raw(valkey, "SET", "name", "data")
    assert on_page("a guess") in step(valkey.url, "who NAME")


def test_a_stream_that_rests_is_named_as_the_holder(valkey):
    def stream():
        with new_lock(valkey.url):
            yield

    with closing(stream()) as body:
        next(body)
        assert f"test_troubleshooting.py:{stream.__code__.co_firstlineno + 1}" in step(valkey.url, "who NAME")


@pytest.mark.optional
def test_a_lock_that_an_open_transaction_has_verified_looks_free(postgresql):  # noqa: F811
    with closing(postgresql.connect()) as connection:
        with redbolt.sql.Lock(postgresql.url, "name") as lock:
            lock.verify(connection)
        assert re.search(r": free\n.*default schema", step(postgresql.url, "who NAME"))
        assert not redbolt.sql.Lock(postgresql.url, "name").acquire(blocking=False)


def test_unlock_does_not_claim_to_free_a_permit(valkey):
    with redbolt.Semaphore(valkey.url, "name", permits=1, node_timeout=PATIENT):
        done = invoke(valkey.url, "unlock", "name", "--yes", "--force")
        assert (done.exit_code, raw(valkey, "GET", "name")) == (1, b"0")
        assert "nothing was freed: it is a semaphore" in done.stdout
    assert "deleted the key, which held the number 1" in step(valkey.url, "unlock NAME", "--yes", "--force")


def test_unlock_deletes_a_semaphore_only_when_all_permits_have_expired(valkey):
    semaphore = redbolt.Semaphore(valkey.url, "name", permits=3, node_timeout=PATIENT)
    raw(valkey, "SET", "name", 1)
    raw(valkey, "ZADD", "{name}:timeout", 1, "of a dead holder", 2, "of another")
    seconds = int(raw(valkey, "TIME")[0])
    raw(valkey, "ZADD", "{name}:timeout", (seconds + 600) * 1000, "of another")
    assert invoke(valkey.url, "unlock", "name", "--yes", "--force").exit_code == 1

    raw(valkey, "ZADD", "{name}:timeout", (seconds - 1) * 1000, "of another")
    assert invoke(valkey.url, "unlock", "name", "--yes", "--force").exit_code == 0
    assert not raw(valkey, "EXISTS", "name")
    with semaphore:
        assert raw(valkey, "GET", "name") == b"2"


def test_unlock_keeps_a_semaphore_whose_permits_it_may_not_examine(own_server):
    raw(own_server, "ACL", "SETUSER", "clerk", "on", ">secret", "~*", "&*", "+@all", "-zcount")
    url = own_server.url.replace("//", "//clerk:secret@")
    with redbolt.Semaphore(own_server.url, "name", permits=1, node_timeout=PATIENT):
        assert "nothing was freed" in step(url, "unlock NAME", "--yes", "--force")


# ---- Two holders ran at once ----


def test_ls_shows_two_names(valkey):
    with new_lock(valkey.url), new_lock(valkey.url, prefix="shop:"):
        lines = step(valkey.url, "ls '*PART*'").splitlines()
    assert {line.split()[0] for line in lines} == {"'name'", "'shop:name'"}


@pytest.mark.parametrize("was_paused", [False, True])
def test_the_log_has_a_loss_that_was_caught(valkey, clock, caplog, was_paused):
    with suppress(redbolt.LockLost), new_lock(valkey.url, renew=was_paused):
        clock(50)
    assert on_page("LockLost") in caplog.text
    assert (on_page("with a timeout of") in caplog.text) != was_paused


@pytest.mark.optional
def test_the_log_has_a_loss_on_a_database(postgresql, caplog):  # noqa: F811
    with suppress(redbolt.LockLost), redbolt.sql.Lock(postgresql.url, "name"):
        step(postgresql.url, "unlock NAME", "--yes")
    assert caplog.text.count("LockLost: lock 'name'") == 1


def test_doctor_shows_the_crash_that_has_taken_jobs_and_goods(own_server):
    url = own_server.url
    run_job(url)
    redbolt.Stock(url).add({"chair": 3})
    crashed_at = time.monotonic()
    own_server.kill()
    own_server.start()

    assert ": free\n" in step(url, "who NAME")
    assert on_page("0 available, 0 reserved") in step(url, "stock show ARTICLE")
    assert re.search(rf"{on_page('uptime')}: 0:.*\n  {on_page('persistence')}: none", step(url, "doctor"))
    [node] = json.loads(step(url, "doctor", "--json"))["nodes"]
    assert node["uptime_s"] <= time.monotonic() - crashed_at + 1


def has_seen_hang_up(connection):
    try:
        return connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT) == b""
    except BlockingIOError:
        return False


def test_the_log_has_a_loss_in_a_failover(own_server, valkey, proxy, clock, caplog):
    with suppress(redbolt.LockLost), new_lock(proxy.url):
        proxy.redirect(own_server)  # the new primary has not got the lock
        raw(valkey, "CLIENT", "KILL", "TYPE", "normal")
        eventually(lambda: all(map(has_seen_hang_up, our_sockets(proxy.port))), what="the hang-up arrives")
        clock(0.01)  # an engine looks for a hang-up only on a connection that has been idle
        assert "'name'" not in step(proxy.url, "ls '*PART*'")
    assert on_page("LockLost") in caplog.text


@contextmanager
def lock_with_unnoticed_failover(engine_kind, proxy, old_primary, new_primary):
    """Hold a lock that the new primary has not got. The hang-up arrives only after the release was sent."""

    def pass_on_hang_up(sent):
        eventually(lambda: proxy.bytes_up > sent, what="the release is sent")
        proxy.heal()

    with ThreadPoolExecutor(1) as pool, new_lock(proxy.url, engine=engine_kind):
        proxy.redirect(new_primary)
        proxy.hold("down")
        raw(old_primary, "CLIENT", "KILL", "TYPE", "normal")
        yield
        passed_on = pool.submit(pass_on_hang_up, proxy.bytes_up)
    passed_on.result()


def test_a_release_retried_after_a_failover_reports_no_loss_if_the_key_is_free(
    engine_kind, own_server, valkey, proxy, caplog
):
    with lock_with_unnoticed_failover(engine_kind, proxy, valkey, own_server):
        with new_lock(own_server.url, blocking=False):  # a second holder
            pass
    assert "cmdstat_exists" in raw(own_server, "INFO", "commandstats")  # the check that follows a retry
    assert on_page("LockLost") not in caplog.text


def test_a_release_retried_after_a_failover_is_unconfirmed_if_the_key_is_taken(
    engine_kind, own_server, valkey, proxy
):
    with new_lock(own_server.url) as second:
        with pytest.raises(getattr(redbolt, on_page("ReleaseUnconfirmed")), match="lost earlier"):
            with lock_with_unnoticed_failover(engine_kind, proxy, valkey, own_server):
                pass
        assert second.owned()


@pytest.mark.optional
def test_a_release_before_the_commit_leaves_no_loss_in_the_log(valkey, postgresql, caplog):  # noqa: F811
    with closing(postgresql.connect()) as first, closing(postgresql.connect()) as second:
        with new_lock(valkey.url):
            first.execute("CREATE TABLE uncommitted ()")
        with new_lock(valkey.url):
            assert second.execute("SELECT to_regclass('uncommitted')").fetchone() == (None,)
    assert on_page("LockLost") not in caplog.text


def test_doctor_tells_as_much_of_persistence_as_it_may_ask(own_server):
    raw(own_server, "ACL", "SETUSER", "clerk", "on", ">secret", "~*", "&*", "+@all")
    url = own_server.url.replace("//", "//clerk:secret@")
    for change, told in [
        (("CONFIG", "SET", "save", "3600 1"), ["snapshots"]),
        (("ACL", "SETUSER", "clerk", "-config"), ["no aof"]),
        (("CONFIG", "SET", "appendonly", "yes"), ["aof"]),
        (("ACL", "SETUSER", "clerk", "-info"), []),
    ]:
        raw(own_server, *change)
        assert re.findall("persistence: (.*);", step(url, "doctor")) == told


# ---- A job ran twice ----


def test_a_job_has_a_last_run_in_each_database(valkey):
    for url in valkey.url, f"{valkey.url}/1":
        assert "last run" not in step(url, "who NAME")
        run_job(url)
        assert on_page("last run") in step(url, "who NAME")


def test_a_job_that_failed_is_free(valkey):
    with pytest.raises(ZeroDivisionError):
        run_job(valkey.url, lambda: 1 / 0)
    assert on_page("free") in step(valkey.url, "who NAME")


def test_the_log_has_a_job_that_lost_its_lock(valkey, caplog):
    with suppress(redbolt.LockLost):
        run_job(valkey.url, lambda: raw(valkey, "DEL", "name"))
    assert "LockLost: lock 'name'" in caplog.text


# ---- Everything is out of stock ----


def test_goods_under_another_prefix(valkey):
    redbolt.Stock(valkey.url, "shop:stock:").add({"chair": 3})
    output = step(valkey.url, "stock show ARTICLE")
    assert re.search(f"0 available, 0 reserved\n.*{on_page('looked on')} .*the prefix 'stock:'", output)
    assert step(valkey.url, "stock show ARTICLE", "--prefix=shop:stock:").endswith(
        "3 available, 0 reserved\n"
    )


def test_goods_that_are_all_reserved(valkey):
    stock = redbolt.Stock(valkey.url)
    stock.add({"chair": 3})
    stock.reserve({"chair": 3}, id="order", ttl=600, customer="ann")
    assert f"0 available, 3 {on_page('reserved')}" in step(valkey.url, "stock show ARTICLE")
    assert re.search("until .*'ann'", step(valkey.url, "stock reservations ARTICLE"))


def test_each_negative_answer_says_where_it_looked(valkey, watch):
    url = f"{valkey.url}/2"
    where = re.compile(f"looked on {valkey.url.removeprefix('redis://')}, database 2, with (no|the) prefix")
    assert where.search(watch(url)[-1])
    for command in "who", "ls", "unlock", "reset", "stock show", "stock reservations", "stock order":
        assert where.search(invoke(url, *command.split(), "name").stderr), command
        assert not invoke(url, *command.split(), "name", "--json").stderr


# ---- Requests are slow ----


def test_doctor_shows_the_engine_and_the_round_trip(valkey):
    assert re.search(r"engine (native|pure).*\n.*round trip \d+ us", step(valkey.url, "doctor"))


def test_watch_shows_each_new_waiter(valkey, watch):
    with Rivals("threads", None, [valkey]) as rivals:
        queue = [rivals.holder()]
        lines = watch(valkey.url, *[lambda: queue.append(rivals.waiter())] * 2)
        rivals.serve(*queue)
    assert re.findall(rf"(\d) {on_page('waiting')}", "\n".join(lines)) == ["1", "2"]


def test_the_acl_log_shows_a_forbidden_queue(own_server):
    raw(own_server, "ACL", "SETUSER", "clerk", "on", ">secret", "~name", "&*", "+@all")
    with Rivals("threads", None, [own_server]) as rivals:
        holder = rivals.new().acquire().holds()
        waiter = rivals.new(own_server.url.replace("//", "//clerk:secret@")).acquire()
        eventually(lambda: on_page("redbolt_queue") in str(raw(own_server, "ACL", "LOG")))
        holder.release()
        waiter.holds().release()


# ---- Errors after a deployment ----


def test_doctor_names_a_missing_permission(own_server):
    raw(own_server, "ACL", "SETUSER", "clerk", "on", ">secret", "~*", "&*", "+@all", "-set")
    url = own_server.url.replace("//", "//clerk:secret@")
    with pytest.raises(getattr(redbolt, on_page("SetupError"))):
        new_lock(url).acquire()
    assert re.search("problem: locks do not work.*'set'", step(url, "doctor"))


def test_doctor_names_a_server_that_is_down(own_server):
    own_server.kill()
    with pytest.raises(getattr(redbolt, on_page("NodesUnavailable"))):
        new_lock(own_server.url).acquire(blocking=False)
    assert re.search("(?s)problem: it does not answer.*looked on", step(own_server.url, "doctor"))


# ---- The server is full ----


@pytest.mark.slow
def test_doctor_shows_a_full_server_and_its_policy(own_server):
    raw(own_server, "CONFIG", "SET", "maxmemory", 1, "maxmemory-policy", "volatile-lru")
    assert re.search(f"(?s){on_page('OOM')}.*maxmemory-policy volatile-lru", step(own_server.url, "doctor"))


@pytest.mark.optional
@pytest.mark.skipif(not shutil.which("redis-cli"), reason="redis-cli is not installed")
@pytest.mark.parametrize(
    ("fill", "found"),
    [
        (lambda url: redbolt.Stock(url, log="changes").add({"chair": 3}), "stream.*changes"),
        (lambda url: redbolt.Stock(url).take(dict.fromkeys(ARTICLES, 1), id="order17"), ".*order17"),
        (lambda url: redbolt.idempotent(url, "pay", keep=600)(lambda: "x" * 5000)(), ".*redbolt_result"),
    ],
    ids=["log", "order", "result"],
)
def test_bigkeys_finds_what_is_large(valkey, fill, found):
    redbolt.Stock(valkey.url).add(dict.fromkeys(ARTICLES, 1))
    fill(valkey.url)
    command = on_page("redis-cli -u URL --bigkeys").replace("URL", valkey.url).split()
    assert re.search(f"Biggest +{found}", subprocess.check_output(command, text=True))
