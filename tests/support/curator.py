"""Curator's ``InterProcessMutex`` as a peer."""

from tests.support import redisson
from tests.support.peers import INSTALL_TIMEOUT


def command(limit=INSTALL_TIMEOUT):
    """The command that runs ``tests/long/interop/curator/src/Mutex.java``, which is built if necessary."""
    target = (
        redisson.built(redisson.ROOT / "build/curator", limit, redisson.ROOT / "tests/long/interop/curator")
        / "target"
    )
    return [
        "java",
        *redisson.FAST_START_OPTIONS,
        "-Xmx64m",
        "-cp",
        f"{target}/classes:{target}/lib/*",
        "Mutex",
    ]
