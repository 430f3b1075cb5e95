"""The other subcommands of `redbolt`."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack, suppress
from itertools import product

import pytest
from click.testing import CliRunner, Result
from redis import Redis, ResponseError
from redis.crc import key_slot

import redbolt
import redbolt.compat.redis_py
from redbolt._base import interpreter
from redbolt._cli.commands import cli
from redbolt._cli.parameters import Url
from redbolt._holders import with_statements
from redbolt.local import LocalCluster, LocalNode, LocalNodes, LocalSentinels
from tests.support.clients import PATIENT, SLACK, eventually, raw
from tests.support.rivals import Rivals

UUID = "3f2b8c1e-5a47-4d09-9b6e-0c1d2e3f4a5b"


@pytest.fixture
def call(valkey: LocalNode):
    def run(*arguments: str, **options) -> Result:
        return CliRunner(env={"REDBOLT_NODE": valkey.url}).invoke(cli, arguments, **options)

    return run


def test_who(call, valkey: LocalNode) -> None:
    assert call("who", "order:17").exit_code == 1
    assert call("who", "order:17").stdout.endswith(": free\n")
    with redbolt.Lock(valkey.url, "order:17", 10):
        done = call("who", "order:17")
        assert done.exit_code == 0
        assert f"process {os.getpid()} on " in done.output
        assert valkey.url.rpartition("/")[2] in done.output
        found = json.loads(call("who", "order:17", "--json").output)
    assert (found["kind"], found["pid"], found["name"]) == ("lock", os.getpid(), "order:17")
    assert found["place"].startswith("test_cli.py:")


@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock"])
def test_who_counts_waiters_and_ls_omits_their_queue(call, valkey: LocalNode, lock_type) -> None:
    with Rivals("threads", None, [valkey]) as rivals:
        rivals.lock_type = lock_type
        line = [rivals.holder(), rivals.waiter(), rivals.waiter()]
        assert ", 2 waiting" in call("who", "name").output
        assert json.loads(call("ls", "--json").output)["name"] == "name"
        rivals.serve(*line)


def test_who_counts_the_first_waiter_behind_another_library(call, valkey: LocalNode) -> None:
    with Rivals("threads", None, [valkey]) as rivals:
        raw(valkey, "SET", "name", UUID)
        waiter = rivals.waiter()
        assert json.loads(call("who", "name", "--json").output)["waiting"] == 1
        raw(valkey, "DEL", "name")
        rivals.serve(waiter)


def test_who_holds_other_types(call, valkey: LocalNode) -> None:
    fair = redbolt.FairLock(valkey.url, "fair", 10)
    with fair, fair:
        waiting = threading.Thread(target=lambda: fair.acquire(blocking_timeout=5 * SLACK) and fair.release())
        waiting.start()
        eventually(lambda: json.loads(call("who", "fair", "--json").output)["waiting"] == 1)
        assert "2 times" in call("who", "fair").output
    waiting.join()
    with redbolt.ReadWriteLock(valkey.url, "sides", 10).write:
        assert json.loads(call("who", "sides", "--json").output)["kind"] == "write"
    raw(valkey, "RPUSH", "data", "text")
    assert "not a lock: the key holds a list" in call("who", "data").output


def test_who_counts_readers(call, valkey: LocalNode) -> None:
    """It told of one of them only."""
    sides, seen = redbolt.ReadWriteLock(valkey.url, "sides", 10), threading.Event()

    def read() -> None:
        with sides.read:
            seen.wait(10 * SLACK)

    readers = [threading.Thread(target=read) for _ in range(3)]
    for reader in readers:
        reader.start()
    eventually(lambda: ", 2 more, " in call("who", "sides").output)
    seen.set()
    for reader in readers:
        reader.join()


def test_ls(call, valkey: LocalNode) -> None:
    raw(valkey, "MSET", "order:text", "not a lock", "other", "x")
    raw(valkey, "SET", b"order:\x1b[2J\xff", "a" * 32)
    with redbolt.Lock(valkey.url, "order:17", 10), redbolt.ReentrantLock(valkey.url, "order:18", 10):
        lines = call("ls", "order:*").output.splitlines()
        assert len(lines) == 3
        assert "\x1b" not in "".join(lines)
        names = {json.loads(line)["name"] for line in call("ls", "--json").output.splitlines()}
    assert names == {"order:17", "order:18", "order:\x1b[2J\\xff"}


def test_ls_reads_only_the_beginning_of_other_keys(call, valkey: LocalNode) -> None:
    """It fetched a whole cache."""
    raw(valkey, "SET", "page", "x" * 1_000_000)
    raw(valkey, "HSET", "table", *[part for number in range(900) for part in (number, "x" * 1000)])
    before = sent(valkey)
    assert call("ls").stdout == ""
    assert sent(valkey) - before < 100_000


def sent(node: LocalNode) -> int:
    """The bytes that a server has sent."""
    return raw(node, "INFO", "stats")["total_net_output_bytes"]


def test_ls_on_a_quorum_without_one_server(call, valkeys: LocalNodes) -> None:
    """The first one that was gone hid the locks on all others."""
    valkeys[0].kill()
    nodes = [part for node in valkeys for part in ("--node", node.url)]
    with redbolt.RedLock([node.url for node in valkeys], "order:17", 10, node_timeout=PATIENT):
        done = call("ls", *nodes)
    assert done.exit_code == 0
    assert "refused" in done.output
    for node in list(valkeys)[1:]:
        assert f"127.0.0.1:{node.port}: 'order:17'" in done.output


OF_OTHER_LIBRARIES = [
    ("SET", UUID), ("SET", "a" * 40), ("SET", "Zy9" * 7 + "x"), ("SET", "c29tZXRoaW5nIHJhbmRvbQ=="),
    ("HSET", f"{UUID}:7", 2), ("HSET", "mode", "read", f"{UUID}:7", 1),
    ("HSET", "mode", "write", f"{UUID}:7:write", 1),
]  # fmt: skip
DATA = [
    ("SET", ""), ("SET", 5), ("RPUSH", UUID), ("SADD", UUID), ("ZADD", 1, UUID),
    ("HSET", f"{UUID}:7", "text"),
    ("HSET", f"{UUID}:7", 2, "mode", b"\xff"), ("HSET", f"{UUID}:7", 2, "name", "Ann"),
]  # fmt: skip


@pytest.mark.parametrize(
    ("data", "expires"), [*product(DATA, [True]), *product(DATA + OF_OTHER_LIBRARIES, [False])]
)
def test_data_is_at_most_a_guess_and_stays(call, valkey: LocalNode, data, expires: bool) -> None:
    raw(valkey, data[0], "data", *data[1:])
    if expires:
        raw(valkey, "EXPIRE", "data", 600)
    listed = call("ls")
    assert listed.exit_code == 0
    assert not listed.stdout or "a guess" in listed.output
    assert call("unlock", "data", "--yes").exit_code != 0
    assert raw(valkey, "EXISTS", "data") == 1


@pytest.mark.parametrize("token", ["worker-3/job-81", b"\xff\x00", "x" * 1001], ids=["text", "bytes", "long"])
def test_a_lock_with_a_custom_token(call, valkey: LocalNode, token) -> None:
    lock = redbolt.Lock(valkey.url, "job", 60)
    lock.acquire(token=token)
    assert lock.holder()
    assert call("who", "job").exit_code == 0
    assert "add --force" in call("unlock", "job", "--yes").output
    assert call("unlock", "job", "--yes", "--force").exit_code == 0
    assert lock.holder() is None


@pytest.mark.every_case
@pytest.mark.parametrize("lock", OF_OTHER_LIBRARIES)
def test_unlock_releases_expiring_locks_of_other_libraries(call, valkey: LocalNode, lock) -> None:
    raw(valkey, lock[0], "job", *lock[1:])
    raw(valkey, "EXPIRE", "job", 600)
    assert call("who", "job").exit_code == 0
    assert call("unlock", "job", "--yes").exit_code == 0
    assert raw(valkey, "EXISTS", "job") == 0


WITHOUT_LABEL = {
    "Locker": lambda client: redbolt.Locker(client).acquire("job", timeout=600),
    "RedLock.lock": lambda client: redbolt.RedLock([client]).lock("job", 600_000),
    "token=": lambda client: redbolt.Lock(client, "job", 600).acquire(token=UUID),
    "compat": lambda client: redbolt.compat.redis_py.Lock(client, "job", 600).acquire(),
    "redis-py": lambda client: client.lock("job", 600).acquire(),
}


@pytest.mark.parametrize("way", WITHOUT_LABEL)
def test_unlock_releases_tokens_without_a_label(call, valkey: LocalNode, way) -> None:
    with Redis.from_url(valkey.url) as client:
        assert WITHOUT_LABEL[way](client)
        client.connection_pool.disconnect()  # redis-py 5.0 leaves that to its user
    assert call("unlock", "job", "--yes").exit_code == 0
    assert raw(valkey, "EXISTS", "job") == 0


def test_unlock_on_a_quorum_leaves_the_data_of_one_server(call, valkeys: LocalNodes) -> None:
    raw(valkeys[0], "SET", "job", 5)
    for node in list(valkeys)[1:]:
        raw(node, "SET", "job", UUID, "EX", 600)
    done = call("unlock", "job", "--yes", *[part for node in valkeys for part in ("--node", node.url)])
    assert done.exit_code == 0
    assert f"{valkeys[0].port} may be data" in done.output
    assert [raw(node, "EXISTS", "job") for node in valkeys] == [1, 0, 0, 0, 0]


@pytest.mark.parametrize("command", ["who", "watch", "unlock", "ls"])
def test_a_name_that_is_empty(call, command: str) -> None:
    """The lock was reported as free: a variable of a script had no value."""
    done = call(command, "")
    assert done.exit_code == 2
    assert "it must not be empty" in done.output


@pytest.mark.parametrize(
    ("url", "problem"),
    [
        ("/run/valkey.sock", "it has to begin with redis://"),
        ("redis:/localhost", "it has to begin with redis://"),
        ("", "it has to begin with redis://"),
        ("redis://one,two", "several servers need a --node each"),
        ("one:7001,two:7001", "several servers need a --node each"),
    ],
)
def test_addresses_with_typing_mistakes(
    call, url: str, problem: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They led to the default server, or to a host that is called redis."""
    # Nothing is sent even if an address is accepted: it would not be a server of this test.
    monkeypatch.setattr("redbolt._admin.redis_locks.find", lambda url, name: pytest.fail(f"asked {url}"))
    done = call("who", "job", "--node", url)
    assert done.exit_code == 2
    assert problem in done.output


def test_addresses_of_several_sentinels() -> None:
    url = "redis+sentinel://one,two/main"
    assert Url().convert(url, None, None) == url


def test_names_that_are_not_utf_8(call, valkey: LocalNode) -> None:
    name = b"job\xff"
    raw(valkey, "SET", name, "a" * 32)
    assert call("who", os.fsdecode(name)).exit_code == 0
    assert call("ls", os.fsdecode(name)).output.startswith("'job\\\\xff'  ")
    assert call("unlock", os.fsdecode(name), "--yes", "--force").exit_code == 0
    assert raw(valkey, "EXISTS", name) == 0


@pytest.mark.slow
def test_names_that_the_terminal_cannot_show(valkey: LocalNode) -> None:
    raw(valkey, "SET", "заказ", "a" * 32)
    environment = {**os.environ, "PYTHONIOENCODING": "latin-1", "REDBOLT_NODE": valkey.url}
    done = subprocess.run([sys.executable, "-m", "redbolt", "ls"], env=environment, capture_output=True)
    assert done.stdout.startswith(rb"'\u0437\u0430")


@pytest.mark.parametrize("command", [["who", "job"], ["ls"], ["doctor"], ["unlock", "job"]])
def test_servers_that_repeat_passwords(call, command: list[str]) -> None:
    """As those before Redis 6 do, which have no HELLO."""
    with LocalNodes(1, config=("--rename-command", "AUTH", "", "--rename-command", "HELLO", "")) as nodes:
        done = call(*command, "--node", nodes[0].url.replace("//", "//clerk:secret@"))
    assert "unknown command" in done.output
    assert "secret" not in done.output


@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock"])
def test_unlock(call, valkey: LocalNode, lock_type: str) -> None:
    lock = getattr(redbolt, lock_type)(valkey.url, "job", 60)
    assert call("unlock", "job").exit_code == 1
    lock.acquire()
    refused = call("unlock", "job", input="n\n")
    assert refused.exit_code == 1
    assert "Release it?" in refused.output
    assert lock.owned()
    got = threading.Event()
    other = getattr(redbolt, lock_type)(valkey.url, "job", 60, sleep=60, local_queue=False)
    waiting = threading.Thread(target=lambda: other.acquire() and (got.set(), other.release()))
    waiting.start()
    eventually(lambda: other.waiting == "tracking")
    assert call("unlock", "job", input="y\n").exit_code == 0
    assert got.wait(5 * SLACK)
    waiting.join()
    with pytest.raises(redbolt.LockNotOwned):
        lock.release()


def test_unlock_wakes_the_first_in_the_queue(call, valkey: LocalNode) -> None:
    """Those who wait for a fair lock of Redisson have a channel each."""
    fair = redbolt.FairLock(valkey.url, "job", 60)
    with Redis.from_url(valkey.url) as client, client.pubsub() as news:
        news.psubscribe("redisson_lock__channel:*")
        assert news.get_message(timeout=5 * SLACK)
        fair.acquire()
        waiting = threading.Thread(target=lambda: fair.acquire() and fair.release())
        waiting.start()
        eventually(lambda: raw(valkey, "LLEN", "redisson_lock_queue:{job}") == 1)
        (first,) = raw(valkey, "LRANGE", "redisson_lock_queue:{job}", 0, -1)
        assert call("unlock", "job", "--yes").exit_code == 0
        message = news.get_message(timeout=5 * SLACK)
        assert message
        assert message["channel"] == b"redisson_lock__channel:{job}:" + first
        waiting.join()


@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock"])
def test_unlock_spares_who_came_during_the_question(
    call, valkey: LocalNode, lock_type: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = (getattr(redbolt, lock_type)(valkey.url, "job", 60) for _ in range(2))
    first.acquire()

    def confirm(*args: object, **options: object) -> None:
        first.release()
        second.acquire()

    monkeypatch.setattr("click.confirm", confirm)
    done = call("unlock", "job")
    assert done.exit_code == 1
    assert "it has another holder now" in done.output
    second.release()


@pytest.mark.slow
def test_unlock_asks_beside_the_json(call, valkey: LocalNode) -> None:
    raw(valkey, "SET", "job", "a" * 32)
    command = [sys.executable, "-m", "redbolt", "unlock", "job", "--force", "--json", "--node", valkey.url]
    done = subprocess.run(command, input=b"y\n", capture_output=True)
    assert json.loads(done.stdout)["released"]


@pytest.mark.slow
def test_watch(valkey: LocalNode) -> None:
    command = [
        sys.executable,
        "-m",
        "redbolt",
        "watch",
        "job",
        "--json",
        "--interval",
        "20ms",
        "-n",
        valkey.url,
    ]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as watching:
        assert watching.stdout is not None
        assert json.loads(watching.stdout.readline())["kind"] is None
        with redbolt.Lock(valkey.url, "job", 10):
            assert json.loads(watching.stdout.readline())["pid"] == os.getpid()
        assert json.loads(watching.stdout.readline())["kind"] is None
        watching.send_signal(signal.SIGINT)
        assert watching.wait(10 * SLACK) == 0  # Ctrl-C is its usual end


def test_doctor(call, valkey: LocalNode) -> None:
    done = call("doctor")
    assert done.exit_code == 0, done.output
    assert "locks work here" in done.output
    assert done.output.count("the default") <= 1  # it was said twice
    found = json.loads(call("doctor", "--json").output)
    assert found["ok"]
    assert found["nodes"][0]["version"].startswith("valkey ")
    raw(valkey, "ACL", "SETUSER", "clerk", "on", ">secret", "~*", "&*", "+@all", "-eval", "-evalsha")
    try:
        url = valkey.url.replace("//", "//clerk:secret@")
        done = call("doctor", "--node", url)
        assert done.exit_code == 1
        assert "problem: reentrant locks do not work" in done.output
        assert "secret" not in done.output
        raw(valkey, "ACL", "SETUSER", "clerk", "+@all", "-ping", "-info")
        assert call("doctor", "--node", url).output.endswith("locks work here\n")
    finally:
        raw(valkey, "ACL", "DELUSER", "clerk")


def test_the_doctor_says_so_if_it_does_not_recognise_a_with(call, monkeypatch):
    assert "does not recognise" not in call("doctor").output

    # Not the core's.
    monkeypatch.setattr(with_statements.WatchedExit, "__get__", with_statements.WatchedExit._bind)
    monkeypatch.setattr(interpreter, "WITH_OPCODES", frozenset())  # as if a Python had renamed them
    done = call("doctor")

    assert "hint: redbolt does not recognise the `with` statements of this Python" in done.output
    assert done.exit_code == 0
    assert json.loads(call("doctor", "--json").output)["hints"]


def test_the_doctor_names_the_types_that_cannot_be_used(call, valkey):
    assert "cannot be used" not in call("doctor").output
    assert all(0 < raw(valkey, "TTL", key) < 3600 for key in raw(valkey, "KEYS", "*"))

    raw(valkey, "ACL", "SETUSER", "clerk", "on", ">secret", "~*", "&*", "+@all", "-time")
    try:
        done = call("doctor", "--json", "--node", valkey.url.replace("//", "//clerk:secret@"))
    finally:
        raw(valkey, "ACL", "DELUSER", "clerk")
    assert done.exit_code == 0
    unfit = {hint.partition(" cannot be used")[0] for hint in json.loads(done.output)["nodes"][0]["hints"]}
    assert unfit >= {"Semaphore", "Stock", "RateLimiter", "once"}


@pytest.mark.slow
@pytest.mark.parametrize("group", [LocalSentinels, LocalCluster])
def test_groups_of_servers(call, group) -> None:
    with group() as servers:
        at = ["--node", servers.url]
        names = [f"job:{number}" for number in range(8)]
        with ExitStack() as held:
            for name in names:
                held.enter_context(redbolt.Lock(servers.url, name, 30))
            rows = [json.loads(line) for line in call("ls", "job:*", "--json", *at).output.splitlines()]
            assert sorted(row["name"] for row in rows) == names
            for row in rows:
                assert json.loads(call("who", row["name"], "--json", *at).output)["node"] == row["node"]
        nodes = json.loads(call("doctor", "--json", *at).output)["nodes"]
        assert [node["problems"] for node in nodes] == [[]] * len(nodes)
        primaries = list(servers)[: servers.primaries] if group is LocalCluster else [servers.primary]
        assert {node["node"] for node in nodes} == {f"127.0.0.1:{primary.port}" for primary in primaries}
        redbolt.close()


@pytest.mark.parametrize(("killed", "code"), [(1, 1), (2, 69)])
def test_a_lock_is_free_only_if_enough_servers_say_so(
    call, valkeys: LocalNodes, killed: int, code: int
) -> None:
    """It counted as free if one server had no key, though all others may have held it."""
    nodes = [part for node in list(valkeys)[:3] for part in ("--node", node.url)]
    for node in list(valkeys)[:killed]:
        node.kill()
    assert call("who", "job", *nodes).exit_code == code
    assert call("unlock", "job", *nodes).exit_code == code


def test_who_needs_a_quorum_as_holder_does(call, valkeys: LocalNodes) -> None:
    nodes = [part for node in valkeys for part in ("--node", node.url)]
    lock = redbolt.RedLock([node.url for node in valkeys], "job", node_timeout=5)
    for node in valkeys:
        raw(node, "SET", "job", "a" * 32)
        assert call("who", "job", *nodes).exit_code == (0 if lock.holder() else 1)


def test_a_refusal_is_no_missing_answer(call, valkey: LocalNode) -> None:
    """The server had answered."""
    raw(valkey, "ACL", "SETUSER", "clerk", "on", ">secret", "~*", "-@all")
    try:
        done = call("who", "job", "--node", valkey.url.replace("//", "//clerk:secret@"))
    finally:
        raw(valkey, "ACL", "DELUSER", "clerk")
    assert ": error: " in done.output
    assert "no answer" not in done.output


@pytest.mark.slow
def test_a_slot_that_no_server_has(call) -> None:
    with LocalCluster() as servers:
        for server in servers:
            with suppress(ResponseError):  # not its own
                raw(server, "CLUSTER", "DELSLOTS", key_slot(b"job"))
        done = call("who", "job", "--node", servers.url)
    assert done.exit_code == 69
    assert "no server of the cluster serves the slot" in done.output


def test_servers_that_do_not_answer(call) -> None:
    with LocalNodes(1) as nodes:
        url = nodes[0].url
    addresses = url.removeprefix("redis://")
    for start, reason in (("redis", "refused"), ("sentinel", "no sentinel answers"), ("cluster", "refused")):
        at = f"{start}://{addresses}" + "/main" * (start == "sentinel")
        for arguments, code in ((["who", "job"], 69), (["ls"], 69), (["doctor"], 1), (["unlock", "job"], 69)):
            done = call(*arguments, "--node", at)
            assert done.exit_code == code, done.output
            assert reason in done.output


@pytest.mark.slow
def test_demo(call) -> None:
    rows = [json.loads(line) for line in call("demo", "--json").output.splitlines()]
    assert len(rows) == 4
    assert rows[0]["sold"] > rows[0]["chairs"]
    assert [row["sold"] for row in rows[1:]] == [rows[0]["chairs"]] * 3


@pytest.mark.slow
def test_help_and_completion(call) -> None:
    assert call("--help").exit_code == 0
    assert redbolt.__version__ in call("--version").output
    script = subprocess.run(
        [sys.executable, "-m", "redbolt"], env={**os.environ, "_REDBOLT_COMPLETE": "bash_source"},
        capture_output=True, text=True,
    )  # fmt: skip
    assert "complete" in script.stdout
