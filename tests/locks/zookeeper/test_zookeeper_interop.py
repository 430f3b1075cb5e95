"""Our locks are mutually exclusive with the locks of kazoo, Curator and redbolt 0.1.0-2."""

import subprocess
import sys

import pytest

from redbolt import zookeeper
from tests.support import curator, old_release, redisson
from tests.support.clients import eventually

pytestmark = [pytest.mark.peers, pytest.mark.slow]

COMMAND_LOOP = """
for line in sys.stdin:
    if line == "release\\n":
        lock.release()
        print("released", flush=True)
    else:
        print(str(lock.acquire(int(line) > 0, int(line) or None)).lower(), flush=True)
"""
KAZOO_SETUP = """
import sys, kazoo.client
client = kazoo.client.KazooClient(sys.argv[1])
client.start()
lock = client.Lock(sys.argv[2], extra_lock_patterns=["-lock-"])
"""
OLD_RELEASE_SETUP = (
    "import sys, redbolt.zookeeper as z; url = 'zk://' + sys.argv[1]; lock = z.{}; lock.locked()"
)


def check_exclusion(command, lock, admin_client, env=None):
    command = [*command, lock._hosts, lock._folder]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=env) as peer:

        def ask(line):
            print(line, file=peer.stdin, flush=True)
            return peer.stdout.readline().strip()

        try:
            with lock:
                assert ask(0) == "false"
                print(30, file=peer.stdin, flush=True)
                eventually(lambda: len(admin_client.get_children(lock._folder)) == 2, 10)
            assert peer.stdout.readline() == "true\n"
            assert not lock.acquire(blocking_timeout=0.1)
            assert lock.holder().token
            assert ask("release") == "released"
            assert lock.acquire(blocking=False)
        finally:
            zookeeper.close()


def test_kazoo_lock_and_redbolt_lock_exclude_each_other(admin_client):
    lock = zookeeper.Lock(admin_client, "job", path="/locks/kazoo")
    check_exclusion([sys.executable, "-c", KAZOO_SETUP + COMMAND_LOOP], lock, admin_client)


def test_curator_lock_and_redbolt_lock_exclude_each_other(zookeepers, admin_client):
    if why := redisson.missing():
        pytest.skip(why)
    check_exclusion(
        curator.command(), zookeeper.ReentrantLock(zookeepers.url, "job", path="/locks/java"), admin_client
    )


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("Lock(url, 'old.1')", lambda url: zookeeper.Lock(url, "old.1")),
        ("Semaphore(url, 'old', 1)", lambda url: zookeeper.Semaphore(url, "old", 1)),
        ("ReadWriteLock(url, 'old').write", lambda url: zookeeper.ReadWriteLock(url, "old").read),
        ("ReadWriteLock(url, 'old').read", lambda url: zookeeper.ReadWriteLock(url, "old").write),
    ],
)
def test_old_release_and_current_locks_exclude_each_other(zookeepers, admin_client, old, new):
    command = [sys.executable, "-c", OLD_RELEASE_SETUP.format(old) + COMMAND_LOOP]
    check_exclusion(command, new(zookeepers.url), admin_client, old_release.environment())
