"""The workers in which peers run, and their environments."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from array import array
from io import StringIO
from pathlib import Path
from textwrap import dedent
from typing import Any

import pytest

from bench.harness import environments
from bench.harness.environments import Unavailable
from bench.harness.runner import (
    Slice,
)
from bench.peers import PEERS, Worker
from bench.peers.worker import serve
from tests.support.bench_workers import Lock

ROOT = Path(__file__).parents[2]
URLS = ["redis://me:secret@127.0.0.1:7/3", "unix:///a.sock?db=2"]
KEY = "bench:test"


def worker(source: str, **options: Any) -> Worker:
    """A worker that runs ``source``, in which `words()` reads a line and `say()` writes one."""
    start = """
        import json, os, sys, time
        words = lambda: json.loads(sys.stdin.readline())
        say = lambda answer: print(json.dumps(answer), flush=True)
    """
    return Worker("a peer", [sys.executable, "-c", dedent(start) + dedent(source)], URLS, KEY, **options)


def test_a_worker_receives_the_nodes_and_runs_the_requested_slices() -> None:
    row = worker("""
        begin = words()
        say({"versions": json.dumps(begin)})
        for line in sys.stdin:
            want = json.loads(line)
            say({"took_ns": [want["limit"], int(want["seconds"] * 1000)], "rate": 0.5})
    """)
    try:
        assert json.loads(row.versions) == {
            "nodes": [
                {
                    "url": URLS[0],
                    "host": "127.0.0.1",
                    "port": 7,
                    "db": 3,
                    "username": "me",
                    "password": "secret",
                },
                {"url": URLS[1], "path": "/a.sock", "db": 2},
            ],
            "key": KEY,
            "lease_ms": 10_000,
        }
        assert row.name == "a peer"
        for limit in (3, sys.maxsize):
            assert row.run(0.25, limit) == Slice(array("q", [limit, 250]), 0.5)
    finally:
        row.close()


def test_a_worker_ends_when_its_row_is_closed_or_else_is_killed() -> None:
    for after in ("sys.stdin.read()", "time.sleep(60)"):
        row = worker(f"words(); say(dict(versions=str(os.getpid()))); {after}")
        row.close()
        with pytest.raises(ProcessLookupError):
            os.kill(int(row.versions), 0)


@pytest.mark.parametrize(
    ("does", "told"),
    [
        ("print('the cause', file=sys.stderr); sys.exit(3)", "has ended\nthe cause"),
        ("print('oops', flush=True); words()", "answered b'oops\\\\n'"),
        ("time.sleep(60)", "did not answer for 0 s"),
    ],
)
def test_the_error_for_a_failed_worker_contains_its_name_and_the_cause(does: str, told: str) -> None:
    grace = 0.1 if "sleep" in does else 10
    row = worker(f"words(); say(dict(versions='')); words(); {does}", grace=grace)
    try:
        with pytest.raises(RuntimeError, match=f"the worker of a peer {told}"):
            row.run(0, 1)
    finally:
        row.close()


def test_a_worker_that_does_not_start_is_a_peer_that_is_missing() -> None:
    with pytest.raises(Unavailable, match=r"^it does not start: ImportError: no module of that name$"):
        worker("raise ImportError('no module of that name')")
    with pytest.raises(Unavailable, match=r"cannot be started: .*no-such-program"):
        Worker("a peer", ["no-such-program"], URLS, KEY)


@pytest.mark.skipif(not hasattr(os, "sched_setaffinity"), reason="cannot pin here")
def test_a_worker_runs_with_all_its_threads_on_the_cores_of_this_process() -> None:
    everywhere = os.sched_getaffinity(0)
    row = worker("""
        import threading
        thread = threading.Thread(target=time.sleep, args=(60,), daemon=True)
        thread.start()
        words()
        say({"versions": ""})
        for line in sys.stdin:
            cores = [sorted(os.sched_getaffinity(who)) for who in (0, thread.native_id)]
            say({"took_ns": sum(cores, []), "rate": 1.0})
    """)
    try:
        for cores in ({min(everywhere)}, {max(everywhere)}, everywhere):
            os.sched_setaffinity(0, cores)
            assert [*row.run(0, 1).took_ns] == sorted(cores) * 2
    finally:
        os.sched_setaffinity(0, everywhere)
        row.close()


def test_a_python_worker_answers_with_the_same_cycles_as_the_other_rows() -> None:
    lock, answers = Lock(), StringIO()
    asked = [{"seconds": 60, "limit": 3}, {"seconds": 60, "limit": 2}]
    serve(lock, StringIO("\n".join(map(json.dumps, asked))), answers)
    done = [json.loads(line) for line in answers.getvalue().splitlines()]
    assert [len(one["took_ns"]) for one in done] == [3, 2]
    assert all(one["rate"] > 0 and min(one["took_ns"]) > 0 for one in done)
    assert lock.calls == ["acquire", "release"] * 5


@pytest.mark.skipif(shutil.which("node") is None, reason="no Node")
def test_the_node_worker_speaks_as_the_python_worker_does(tmp_path: Path) -> None:
    log = tmp_path / "log"
    sources = {
        "ioredis": """
            module.exports = class {
              constructor(options) { this.options = options; }
              async ping() {}
            };
        """,
        "redlock": """
            const { appendFileSync } = require("fs");
            const say = (words) => appendFileSync(process.env.LOG, JSON.stringify(words) + "\\n");
            exports.default = class {
              constructor(clients, settings) { say([clients.map((client) => client.options), settings]); }
              async acquire(...words) { say(words); return { release: async () => say("release") }; }
            };
        """,
    }
    for name, source in sources.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "package.json").write_text('{"version": "v1.2.3"}')
        (tmp_path / name / "index.js").write_text(source)
    command = ROOT / "bench" / "peers" / "worker.js"
    env = {"NODE_PATH": str(tmp_path), "LOG": str(log)}
    row = Worker("a peer", ["node", str(command)], URLS, KEY, env)
    try:
        assert row.versions.startswith("redlock 1.2.3 (ioredis 1.2.3, Node ")
        done = row.run(60, 2)
        assert len(done.took_ns) == 2
        assert min(done.took_ns) > 0
        assert done.rate > 0
    finally:
        row.close()
    begun, *turns = map(json.loads, log.read_text().splitlines())
    tcp = {"host": "127.0.0.1", "port": 7, "db": 3, "username": "me", "password": "secret"}
    assert begun == [[tcp, {"path": "/a.sock", "db": 2}], {"retryCount": 0}]
    assert turns == [[[KEY], 10_000], "release"] * 2


def pins(tmp_path: Path, text: str) -> dict[str, Path]:
    (tmp_path / "pins").mkdir(exist_ok=True)
    (tmp_path / "pins" / "peer.txt").write_text(text)
    return {"pins": tmp_path / "pins", "build_dir": tmp_path / "build"}


def test_an_environment_is_made_once_and_again_when_its_pins_change(tmp_path: Path) -> None:
    made = []
    for text in ("--no-index\n", "--no-index\n", "--no-index\n# changed\n"):
        interpreter = environments.python("peer", **pins(tmp_path, text))
        made.append(interpreter.parent.stat().st_ctime_ns)
    assert made[0] == made[1] != made[2]
    where = subprocess.run(
        [interpreter, "-c", "import sys; print(sys.prefix)"], capture_output=True, text=True
    )
    assert where.stdout.strip() == str(tmp_path / "build" / "peer")


def test_an_environment_that_failed_to_install_is_not_reused(tmp_path: Path) -> None:
    for _ in range(2):
        with pytest.raises(Unavailable, match=r"^pip failed: ERROR: .*no-such-peer==1"):
            environments.python("peer", **pins(tmp_path, "--no-index\nno-such-peer==1\n"))


def test_without_node_its_peer_is_missing(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(Unavailable, match="needs Node, and `node` is not on PATH"):
        environments.node_modules("node-redlock", build_dir=tmp_path)


def test_every_peer_is_pinned() -> None:
    for file in environments.PINS.glob("*.txt"):
        assert all(re.fullmatch(r"[\w.-]+==[\w.]+", line) for line in file.read_text().splitlines()), file
    assert {file.stem for file in environments.PINS.iterdir()} == {
        *("aioredlock", "matplotlib", "node-redlock", "pottery", "python-redis-lock", "redlock-ng"),
        "valkey-glide-sync",
    }
    assert [peer.name for peer in PEERS if not peer.many_nodes] == ["python-redis-lock", "valkey-glide-sync"]
    assert [peer.name for peer in PEERS if peer.many_nodes] == [
        "redlock-ng",
        "pottery Redlock",
        "node redlock",
    ]
