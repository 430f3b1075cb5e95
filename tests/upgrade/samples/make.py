"""Have releases from the git history make their samples: ``python -m tests.upgrade.samples.make RELEASE ...``

Add a release to `COMMITS` first. Samples never change afterwards. It needs both databases and ZooKeeper.

``--tls PYTHON ...`` instead has 0.12.1 pickle locks on TLS clients, with the redis-py of each interpreter.
``--format-10`` has the current code write ``format-10.json``, and needs only Valkey.
"""

import argparse
import gzip
import json
import os
import pickle
import re
import subprocess
import sys
import tempfile
from contextlib import ExitStack, closing, contextmanager
from functools import partial

from kazoo.client import KazooClient

from redbolt.local import LocalCluster, LocalNodes, LocalSentinels
from tests.support import old_release
from tests.support.clients import eventually, raw
from tests.support.databases import MariaDB, PostgreSQL
from tests.support.server_clock import ServerClock
from tests.support.zookeeper import ZooKeepers
from tests.upgrade.samples import (
    COMMITS,
    FOLDER,
    WITH_SERVER_DATA,
    objects,
    servers,
    since,
    subclasses,
    writers,
)

ON_DATABASE = [*objects.ON_DATABASE, *objects.DATABASE_SERVERS, *objects.IN_SCHEMA]
PICKLES = {
    "node": ("0.1.0-2", objects.ON_ONE_NODE),
    "cluster": ("0.1.0-2", objects.IN_CLUSTER),
    "sentinel": ("0.1.0-2", objects.BEHIND_SENTINEL),
    "zookeeper": ("0.1.0-2", objects.ON_ZOOKEEPER),
    "postgresql": ("0.1.0-4", ON_DATABASE),
    "mysql": ("0.1.0-4", ON_DATABASE),
}
"""For each kind of server, the first release that can pickle locks on it, and the expressions."""
QUEUES = {"waiter": "redbolt_queue:{queued}", "redis_py_waiter": "redbolt_queue:{crowded}:turns"}
"""The key that shows that the waiter of a function in `writers` has queued."""


def write_pickles(name, by_kind):
    (FOLDER / f"{name}.pickles.gz").write_bytes(gzip.compress(pickle.dumps(by_kind), mtime=0))


def make_pickles(release, running):
    raw(running["node"], "FLUSHALL")
    by_kind = {}
    for kind, (first, expressions) in PICKLES.items():
        if release in since(first):
            url = running[kind].url
            supported = objects.supported_by_release(release, expressions)
            output = old_release.run("-m", objects.__name__, url, *supported, commit=COMMITS[release])
            by_kind[kind] = url, pickle.loads(output)
    if by_kind:
        write_pickles(release, by_kind)


def make_subclass_pickles(release, url):
    program = f"from {subclasses.__name__} import write_pickles; write_pickles({url!r})"
    output = old_release.run("-c", program, commit=COMMITS[release])
    write_pickles(f"{release}-subclasses", {"node": (url, pickle.loads(output))})


def make_tls_pickles(python):
    def output_of(*arguments):
        environment = old_release.environment(COMMITS["0.12.1"])
        return subprocess.check_output([python, *arguments], env=environment, cwd=old_release.ROOT)

    url = "rediss://127.0.0.1:16379"  # nothing connects to it
    version = output_of("-c", "import redis; print(redis.VERSION[0])").decode().strip()
    pickles = pickle.loads(output_of("-m", objects.__name__, url, *objects.OVER_TLS))
    write_pickles(f"redis-py-{version}", {"tls": (url, pickles)})


@contextmanager
def written_by(release, url, *functions):
    """Have the release run functions of `writers`. Its process holds their locks until the block ends."""
    reader, writer = os.pipe()
    arguments = "-m", writers.__name__, url, *functions
    with old_release.start(*arguments, commit=COMMITS[release], stdout=writer), os.fdopen(reader) as output:
        os.close(writer)
        assert output.readline() == "written\n"
        yield


def redis_data(release, node):
    raw(node, "FLUSHALL")
    functions = [name for name, first in writers.ON_REDIS.items() if release in since(first)]
    with ServerClock(node) as clock:
        now_ms = raw(node, "TIME")[0] * 1000
        if "trimmed_bookings" in functions:
            clock.ms = now_ms - 3_000_000
            with written_by(release, clock.url, "early_bookings"):
                pass

        clock.ms = now_ms
        with written_by(release, clock.url, *functions):
            for function in QUEUES.keys() & set(functions):
                eventually(partial(raw, node, "EXISTS", QUEUES[function]), 30, "the waiter has queued")
            return {"now_ms": now_ms, "keys": servers.dump_redis(node.url)}


def table_data(release, database):
    database.admin("DROP TABLE IF EXISTS redbolt_locks")
    with written_by(release, database.url, "on_database"):
        return servers.dump_table(database)


def zookeeper_data(release, zookeepers):
    with closing(KazooClient(zookeepers.url.removeprefix("zk://"))) as client:
        client.start(30)
        with written_by(release, zookeepers.url, "on_zookeeper"):
            nodes = servers.dump_zookeeper(client, "/redbolt")
        client.delete("/redbolt", recursive=True)
        client.stop()
    return nodes


def make_server_data(release, running):
    data = {"redis": redis_data(release, running["node"])}
    if release in since("0.1.0-2"):
        data["zookeeper"] = {"nodes": zookeeper_data(release, running["zookeeper"])}
    if release in since("0.1.0-4"):
        data |= {kind: table_data(release, running[kind]) for kind in ("postgresql", "mysql")}
    write_server_data(release, data)


def make_format_10():
    def write(function):
        program = f"from {writers.__name__} import *; {function.__name__}({node.url!r})"
        subprocess.run([sys.executable, "-c", program], cwd=old_release.ROOT, check=True)

    with tempfile.TemporaryDirectory() as folder, LocalNodes(config=("--dir", folder)) as [node]:
        write(writers.stock_before_restart)
        raw(node, "SAVE")
        node.kill()
        node.start()
        write(writers.stocks_after_restart)

        seconds, microseconds = raw(node, "TIME")
        data = {"now_ms": seconds * 1000 + microseconds // 1000, "keys": servers.dump_redis(node.url)}
    write_server_data("format-10", {"redis": data})


def write_server_data(name, data):
    text = json.dumps(data, indent=1)
    one_line_per_entry = re.sub(r"\n {4,}|\n {3}(?=[\]}])", "", text)
    (FOLDER / f"{name}.json").write_text(one_line_per_entry + "\n")


def make_samples(releases):
    with ExitStack() as stack:
        running = {
            "node": stack.enter_context(LocalNodes(1))[0],
            "cluster": stack.enter_context(LocalCluster(replicas=0)),
            "sentinel": stack.enter_context(LocalSentinels(1, 1)),
            "zookeeper": stack.enter_context(ZooKeepers()),
            "postgresql": stack.enter_context(PostgreSQL()),
            "mysql": stack.enter_context(MariaDB()),
        }
        for release in releases:
            print(release, flush=True)
            make_pickles(release, running)
            if release in since("0.12.1"):
                make_subclass_pickles(release, running["node"].url)
            if release in WITH_SERVER_DATA:
                make_server_data(release, running)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("releases", nargs="*", choices=list(COMMITS), metavar="RELEASE")
    parser.add_argument("--tls", nargs="+", default=[], metavar="PYTHON")
    parser.add_argument("--format-10", action="store_true")
    options = parser.parse_args()
    if options.format_10:
        make_format_10()
    for python in options.tls:
        make_tls_pickles(python)
    if options.releases:
        make_samples(options.releases)


if __name__ == "__main__":
    main()
