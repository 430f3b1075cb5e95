"""The pure engine takes few Python calls for a lock that nobody else wants."""

from redbolt._engine import engine_for
from redbolt._pure import engine as pure
from redbolt._redis.commands import RELEASE
from redbolt.node import Node
from tests.support.python_calls import python_calls

NEVER = 1 << 62
TERMS = 30_000, 1, 302_000_000, 10_000_000_000  # lease, quorum, drift, node timeout


def test_an_attempt_its_renewal_and_its_release_take_few_calls(valkey, monkeypatch):
    monkeypatch.setattr(pure, "_STALE_NS", NEVER)  # a pause of the machine must not add calls
    engine = engine_for((Node.from_url(valkey.url),), "pure")
    runs = []
    for _ in range(5):
        granted, released = engine.votes(), engine.votes()
        with python_calls() as calls:
            engine.attempt(granted, b"key", b"token", *TERMS)
            engine.renew(
                b"key", b"token", 1, *TERMS, granted.started_ns, granted.valid_until_ns, NEVER
            ).stop()
            engine.round(released, RELEASE, b"key", (b"token",), 1, TERMS[3], 1)
        assert released.deleted == 1
        runs.append(calls)
    assert 0 < len(min(runs, key=len)) <= 52
