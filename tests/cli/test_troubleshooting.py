"""The steps of docs/troubleshooting.md: cause the symptom, run the documented command, check the output."""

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
from tests.support.clients import LONG_NODE_TIMEOUT, eventually, raw, sockets_to_port
from tests.support.command_line import invoke
from tests.support.contenders import Contenders
from tests.support.databases import postgresql  # noqa: F401

PAGE = (Path(__file__).parents[2] / "docs" / "troubleshooting.md").read_text(encoding="utf-8")
ARTICLES = [f"article number {number}" for number in range(20)]


def documented(text):
    assert f"`{text}`" in PAGE
    return text


def run_step(url, command, *more):
    """Run a command that the page must contain, and return its output."""
    documented(f"redbolt {command}")
    arguments = shlex.split(
        command.replace("NAME", "name").replace("PART", "nam").replace("ARTICLE", "chair")
    )
    return invoke(url, *arguments, *more).output


def new_lock(url, name="name", timeout=40, **options):
    return redbolt.Lock(url, name, timeout, node_timeout=LONG_NODE_TIMEOUT, **options)


def run_job(url, work=lambda: None):
    redbolt.once(url, "name", every=3600, node_timeout=LONG_NODE_TIMEOUT)(work)()


@pytest.fixture(autouse=True)
def on_terminal(monkeypatch):
    """Pretend that the output goes to a terminal, as the troubleshooting page assumes.
    ``test_server_hint.py`` tests the real terminal detection.
    """
    monkeypatch.setattr("redbolt._cli.output._is_on_terminal", lambda: True)


@pytest.fixture
def watch(monkeypatch):
    """Return a function that runs ``watch``, with an action instead of each sleep, and returns its lines."""

    def lines(url, *actions):
        left = list(actions)

        def fake_sleep(seconds):
            if not left:
                raise KeyboardInterrupt
            left.pop(0)()

        monkeypatch.setattr(commands, "time", SimpleNamespace(sleep=fake_sleep, strftime=time.strftime))
        return run_step(url, "watch NAME").splitlines()

    return lines


@pytest.fixture
def private_server():
    with LocalNodes() as nodes:
        yield nodes[0]
        redbolt.close()


# ---- A lock stays taken ----


def test_who_names_a_live_holder_and_watch_shows_its_renewal(valkey, watch):
    with new_lock(valkey.url) as lock:
        assert re.search(
            rf"process {os.getpid()} on .*test_troubleshooting.py:", run_step(valkey.url, "who NAME")
        )
        raw(valkey, "PEXPIRE", "name", 20_000)  # simulate that half of the lease has passed
        lines = watch(valkey.url, lock.reacquire, lambda: None)
    assert [line.endswith(documented("renewed")) for line in lines] == [False, True]


def test_a_dead_holder_is_not_renewed_and_can_be_unlocked(valkey, watch):
    with new_lock(valkey.url) as lock:
        token = lock.lease.token
    raw(valkey, "SET", "name", token, "EX", 40)  # a killed process leaves this key behind
    [line] = watch(valkey.url, lambda: None)
    assert line.endswith("s left")
    with pytest.raises(redbolt.LockTimeout), new_lock(valkey.url, blocking=False):
        pass
    assert run_step(valkey.url, "unlock NAME", "--yes").endswith(": released\n")
    assert not lock.locked()


def test_who_labels_a_data_key_as_a_guess(valkey):
    raw(valkey, "SET", "name", "data")
    assert documented("a guess") in run_step(valkey.url, "who NAME")


def test_who_names_a_suspended_generator_as_the_holder(valkey):
    def stream():
        with new_lock(valkey.url):
            yield

    with closing(stream()) as body:
        next(body)
        assert f"test_troubleshooting.py:{stream.__code__.co_firstlineno + 1}" in run_step(
            valkey.url, "who NAME"
        )


@pytest.mark.optional
def test_a_lock_that_an_open_transaction_has_verified_looks_free(postgresql):  # noqa: F811
    with closing(postgresql.connect()) as connection:
        with redbolt.sql.Lock(postgresql.url, "name") as lock:
            lock.verify(connection)
        assert re.search(r": free\n.*default schema", run_step(postgresql.url, "who NAME"))
        assert not redbolt.sql.Lock(postgresql.url, "name").acquire(blocking=False)


def test_unlock_does_not_claim_to_free_a_permit(valkey):
    with redbolt.Semaphore(valkey.url, "name", permits=1, node_timeout=LONG_NODE_TIMEOUT):
        done = invoke(valkey.url, "unlock", "name", "--yes", "--force")
        assert (done.exit_code, raw(valkey, "GET", "name")) == (1, b"0")
        assert "nothing was freed: it is a semaphore" in done.stdout
    assert "deleted the key, which held the number 1" in run_step(
        valkey.url, "unlock NAME", "--yes", "--force"
    )


def test_unlock_deletes_a_semaphore_only_when_all_permits_have_expired(valkey):
    semaphore = redbolt.Semaphore(valkey.url, "name", permits=3, node_timeout=LONG_NODE_TIMEOUT)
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


def test_unlock_keeps_a_semaphore_if_the_user_lacks_the_zcount_permission(private_server):
    raw(private_server, "ACL", "SETUSER", "clerk", "on", ">secret", "~*", "&*", "+@all", "-zcount")
    url = private_server.url.replace("//", "//clerk:secret@")
    with redbolt.Semaphore(private_server.url, "name", permits=1, node_timeout=LONG_NODE_TIMEOUT):
        assert "nothing was freed" in run_step(url, "unlock NAME", "--yes", "--force")


# ---- Two holders ran at once ----


def test_ls_shows_a_name_with_and_without_a_prefix(valkey):
    with new_lock(valkey.url), new_lock(valkey.url, prefix="shop:"):
        lines = run_step(valkey.url, "ls '*PART*'").splitlines()
    assert {line.split()[0] for line in lines} == {"'name'", "'shop:name'"}


@pytest.mark.parametrize("was_paused", [False, True])
def test_lost_lock_is_logged_even_if_the_error_is_caught(valkey, clock, caplog, was_paused):
    with suppress(redbolt.LockLost), new_lock(valkey.url, renew=was_paused):
        clock(50)
    assert documented("LockLost") in caplog.text
    assert (documented("with a timeout of") in caplog.text) != was_paused


@pytest.mark.optional
def test_lost_sql_lock_is_logged_once(postgresql, caplog):  # noqa: F811
    with suppress(redbolt.LockLost), redbolt.sql.Lock(postgresql.url, "name"):
        run_step(postgresql.url, "unlock NAME", "--yes")
    assert caplog.text.count("LockLost: lock 'name'") == 1


def test_doctor_reveals_a_restart_that_lost_job_and_stock_data(private_server):
    url = private_server.url
    run_job(url)
    redbolt.Stock(url).add({"chair": 3})
    crashed_at = time.monotonic()
    private_server.kill()
    private_server.start()

    assert ": free\n" in run_step(url, "who NAME")
    assert documented("0 available, 0 reserved") in run_step(url, "stock show ARTICLE")
    assert re.search(
        rf"{documented('uptime')}: 0:.*\n  {documented('persistence')}: none", run_step(url, "doctor")
    )
    [node] = json.loads(run_step(url, "doctor", "--json"))["nodes"]
    assert node["uptime_s"] <= time.monotonic() - crashed_at + 1


def is_closed_by_peer(connection):
    try:
        return connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT) == b""
    except BlockingIOError:
        return False


def test_lock_lost_in_a_failover_is_logged(private_server, valkey, proxy, clock, caplog):
    with suppress(redbolt.LockLost), new_lock(proxy.url):
        proxy.redirect(private_server)  # the new primary has not got the lock
        raw(valkey, "CLIENT", "KILL", "TYPE", "normal")
        eventually(
            lambda: all(map(is_closed_by_peer, sockets_to_port(proxy.port))), what="the hang-up arrives"
        )
        clock(0.01)  # the engine checks only idle connections for a disconnect
        assert "'name'" not in run_step(proxy.url, "ls '*PART*'")
    assert documented("LockLost") in caplog.text


@contextmanager
def lock_with_unnoticed_failover(engine_kind, proxy, old_primary, new_primary):
    """Hold a lock that the new primary lacks. The disconnect arrives only after the release is sent."""

    def forward_disconnect(sent):
        eventually(lambda: proxy.bytes_up > sent, what="the release is sent")
        proxy.clear_faults()

    with ThreadPoolExecutor(1) as pool, new_lock(proxy.url, engine=engine_kind):
        proxy.redirect(new_primary)
        proxy.hold("down")
        raw(old_primary, "CLIENT", "KILL", "TYPE", "normal")
        yield
        forwarding = pool.submit(forward_disconnect, proxy.bytes_up)
    forwarding.result()


def test_a_release_retried_after_a_failover_reports_no_loss_if_the_key_is_free(
    engine_kind, private_server, valkey, proxy, caplog
):
    with lock_with_unnoticed_failover(engine_kind, proxy, valkey, private_server):
        with new_lock(private_server.url, blocking=False):  # a second holder
            pass
    # A retried release also sends EXISTS.
    assert "cmdstat_exists" in raw(private_server, "INFO", "commandstats")
    assert documented("LockLost") not in caplog.text


def test_a_release_retried_after_a_failover_is_unconfirmed_if_the_key_is_taken(
    engine_kind, private_server, valkey, proxy
):
    with new_lock(private_server.url) as second:
        with pytest.raises(getattr(redbolt, documented("ReleaseUnconfirmed")), match="lost earlier"):
            with lock_with_unnoticed_failover(engine_kind, proxy, valkey, private_server):
                pass
        assert second.owned()


@pytest.mark.optional
def test_release_before_the_sql_commit_is_not_logged_as_a_loss(valkey, postgresql, caplog):  # noqa: F811
    with closing(postgresql.connect()) as first, closing(postgresql.connect()) as second:
        with new_lock(valkey.url):
            first.execute("CREATE TABLE uncommitted ()")
        with new_lock(valkey.url):
            assert second.execute("SELECT to_regclass('uncommitted')").fetchone() == (None,)
    assert documented("LockLost") not in caplog.text


def test_doctor_reports_persistence_as_far_as_permissions_allow(private_server):
    raw(private_server, "ACL", "SETUSER", "clerk", "on", ">secret", "~*", "&*", "+@all")
    url = private_server.url.replace("//", "//clerk:secret@")
    for change, expected in [
        (("CONFIG", "SET", "save", "3600 1"), ["snapshots"]),
        (("ACL", "SETUSER", "clerk", "-config"), ["no aof"]),
        (("CONFIG", "SET", "appendonly", "yes"), ["aof"]),
        (("ACL", "SETUSER", "clerk", "-info"), []),
    ]:
        raw(private_server, *change)
        assert re.findall("persistence: (.*);", run_step(url, "doctor")) == expected


# ---- A job ran twice ----


def test_last_run_of_a_job_is_recorded_separately_per_database(valkey):
    for url in valkey.url, f"{valkey.url}/1":
        assert "last run" not in run_step(url, "who NAME")
        run_job(url)
        assert documented("last run") in run_step(url, "who NAME")


def test_who_reports_a_failed_job_as_free(valkey):
    with pytest.raises(ZeroDivisionError):
        run_job(valkey.url, lambda: 1 / 0)
    assert documented("free") in run_step(valkey.url, "who NAME")


def test_job_that_lost_its_lock_is_logged(valkey, caplog):
    with suppress(redbolt.LockLost):
        run_job(valkey.url, lambda: raw(valkey, "DEL", "name"))
    assert "LockLost: lock 'name'" in caplog.text


# ---- An idempotent call has no result ----


def test_reset_lets_a_function_with_an_unknown_result_run_again(valkey):
    results = iter([object(), "paid"])  # the first cannot be stored
    pay = redbolt.idempotent(valkey.url, "name", node_timeout=LONG_NODE_TIMEOUT)(lambda: next(results))
    with pytest.raises(getattr(redbolt, documented("ResultUnavailable"))):
        pay()
    assert documented("unknown result") in run_step(valkey.url, "who NAME")
    assert run_step(valkey.url, "reset NAME", "--yes").endswith(": reset\n")
    assert pay() == "paid"
    assert documented("stored result") in run_step(valkey.url, "who NAME")


# ---- Everything is out of stock ----


def test_stock_show_names_its_prefix_if_items_are_under_another_prefix(valkey):
    redbolt.Stock(valkey.url, "shop:stock:").add({"chair": 3})
    output = run_step(valkey.url, "stock show ARTICLE")
    assert re.search(f"0 available, 0 reserved\n.*{documented('looked on')} .*the prefix 'stock:'", output)
    assert run_step(valkey.url, "stock show ARTICLE", "--prefix=shop:stock:").endswith(
        "3 available, 0 reserved\n"
    )


def test_stock_commands_show_that_all_items_are_reserved(valkey):
    stock = redbolt.Stock(valkey.url)
    stock.add({"chair": 3})
    stock.reserve({"chair": 3}, id="order", ttl=600, customer="ann")
    assert f"0 available, 3 {documented('reserved')}" in run_step(valkey.url, "stock show ARTICLE")
    assert re.search("until .*'ann'", run_step(valkey.url, "stock reservations ARTICLE"))


def test_empty_result_names_the_server_database_and_prefix(valkey, watch):
    url = f"{valkey.url}/2"
    where = re.compile(f"looked on {valkey.url.removeprefix('redis://')}, database 2, with (no|the) prefix")
    assert where.search(watch(url)[-1])
    for command in "who", "ls", "unlock", "reset", "stock show", "stock reservations", "stock order":
        assert where.search(invoke(url, *command.split(), "name").stderr), command
        assert not invoke(url, *command.split(), "name", "--json").stderr


# ---- Requests are slow ----


def test_doctor_shows_the_engine_and_the_round_trip(valkey):
    assert re.search(r"engine (native|pure).*\n.*round trip \d+ us", run_step(valkey.url, "doctor"))


def test_watch_shows_each_new_waiter(valkey, watch):
    with Contenders("threads", None, [valkey]) as contenders:
        queue = [contenders.holder()]
        lines = watch(valkey.url, *[lambda: queue.append(contenders.waiter())] * 2)
        contenders.assert_served_in_order(*queue)
    assert re.findall(rf"(\d) {documented('waiting')}", "\n".join(lines)) == ["1", "2"]


def test_acl_log_shows_denied_access_to_the_queue_key(private_server):
    raw(private_server, "ACL", "SETUSER", "clerk", "on", ">secret", "~name", "&*", "+@all")
    with Contenders("threads", None, [private_server]) as contenders:
        holder = contenders.new().acquire().wait_until_held()
        waiter = contenders.new(private_server.url.replace("//", "//clerk:secret@")).acquire()
        eventually(lambda: documented("redbolt_queue") in str(raw(private_server, "ACL", "LOG")))
        holder.release()
        waiter.wait_until_held().release()


# ---- Errors after a deployment ----


def test_doctor_names_a_missing_permission(private_server):
    raw(private_server, "ACL", "SETUSER", "clerk", "on", ">secret", "~*", "&*", "+@all", "-set")
    url = private_server.url.replace("//", "//clerk:secret@")
    with pytest.raises(getattr(redbolt, documented("SetupError"))):
        new_lock(url).acquire()
    assert re.search("problem: locks do not work.*'set'", run_step(url, "doctor"))


def test_doctor_names_a_server_that_is_down(private_server):
    private_server.kill()
    with pytest.raises(getattr(redbolt, documented("NodesUnavailable"))):
        new_lock(private_server.url).acquire(blocking=False)
    assert re.search("(?s)problem: it does not answer.*looked on", run_step(private_server.url, "doctor"))


# ---- The server is full ----


@pytest.mark.slow
def test_doctor_shows_a_full_server_and_its_policy(private_server):
    raw(private_server, "CONFIG", "SET", "maxmemory", 1, "maxmemory-policy", "volatile-lru")
    assert re.search(
        f"(?s){documented('OOM')}.*maxmemory-policy volatile-lru", run_step(private_server.url, "doctor")
    )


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
def test_bigkeys_finds_large_logs_orders_and_results(valkey, fill, found):
    redbolt.Stock(valkey.url).add(dict.fromkeys(ARTICLES, 1))
    fill(valkey.url)
    command = documented("redis-cli -u URL --bigkeys").replace("URL", valkey.url).split()
    assert re.search(f"Biggest +{found}", subprocess.check_output(command, text=True))
