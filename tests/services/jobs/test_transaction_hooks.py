"""Which methods of Django and SQLAlchemy are wrapped, and when.

If a new release fails a test here, compare it with the hook. The behaviour that each hook relies on is tested
in django_cases.py and test_sqlalchemy_transactions.py.
"""

import inspect
import os
import subprocess
import sys
from types import SimpleNamespace

import pytest

from redbolt._locks.holders.writes import hooks
from redbolt._locks.holders.writes.patches import Patches
from tests.support import forked

PARAMETERS = {
    "CursorWrapper._execute_with_wrappers": "self sql params many executor",
    "BaseDatabaseWrapper.on_commit": "self func robust",
    "BaseDatabaseWrapper.commit": "self",
    "BaseDatabaseWrapper.rollback": "self",
    "BaseDatabaseWrapper.close": "self",
    "BaseDatabaseWrapper.savepoint_rollback": "self sid",
    "RootTransaction.commit": "self",
    "RootTransaction.rollback": "self",
    "RootTransaction.close": "self",
    "NestedTransaction.rollback": "self",
    "NestedTransaction.close": "self",
    "SessionTransaction._connection_for_bind": "self bind execution_options",
    "SessionTransaction.commit": "self _to_root",
    "SessionTransaction.close": "self invalidate",
    "Session._before_attach": "self state obj",
    "Session._flush": "self objects",
    "InstanceState._modified_event": "self dict_ attr previous collection is_userland",
}


@pytest.mark.heavy
def test_wrapped_methods_have_the_expected_parameters():
    wrapped = [method for patches in hooks.FRAMEWORKS.values() for method in patches().wrapped]
    found = {f"{cls.__name__}.{name}": inspect.signature(getattr(cls, name)) for cls, name in wrapped}
    assert {name: " ".join(signature.parameters) for name, signature in found.items()} == PARAMETERS


def test_framework_that_lacks_a_method_is_left_alone(monkeypatch, caplog):
    class Connection:
        def commit(self): ...

    def patches():
        changes = Patches()
        changes.wrap(Connection, "commit", print)
        changes.wrap(Connection, "rollback", print)
        return changes

    commit = Connection.commit
    monkeypatch.setitem(sys.modules, "some_orm", SimpleNamespace())
    monkeypatch.setitem(hooks.FRAMEWORKS, "some_orm", patches)
    monkeypatch.setattr(hooks, "_missing", ("some_orm",))
    hooks.install_hooks()
    assert (Connection.commit, hooks._missing) == (commit, ())
    assert "cannot follow the transactions of this version of some_orm" in caplog.text


FIRST_CALL = """

from tests.services.jobs.django_cases import RESULTS, atomic, raw, redbolt, setUpModule, state_of, write
import redis, sqlalchemy.orm, redbolt.compat, redbolt.django
from redbolt._locks.holders.writes.hooks import FRAMEWORKS

def methods():
    return [getattr(cls, name) for patches in FRAMEWORKS.values() for cls, name in patches().wrapped]

originals = methods()
setUpModule()
pay = redbolt.idempotent(RESULTS, "pay", node_timeout=10)(write)
redbolt.once(RESULTS, "job", every="1d")(write)
redbolt.locked(RESULTS, "skip", busy="skip")(write)()
redbolt.compat.install()
with redis.Redis.from_url(RESULTS) as client, client.lock("a"), redbolt.Lock(RESULTS, "b"):
    pass
assert methods() == originals

with atomic():
    redbolt.django.hold_until_commit(redbolt.Lock(RESULTS, "c"))  # wraps this connection's `commit` earlier
    pay()
assert not set(methods()) & set(originals)
assert state_of(raw(RESULTS, "GET", "redbolt_result:{pay}")) == "stored"
"""


@pytest.mark.slow
@pytest.mark.gate
def test_only_the_first_call_wraps_methods_and_its_own_commit_is_noticed(valkey, tmp_path, monkeypatch):
    monkeypatch.setenv("RESULTS", valkey.url)
    monkeypatch.setenv("JOB_LOCKS", valkey.url)
    monkeypatch.setenv("DATABASE", f"sqlite3:///{tmp_path}/shop")
    command = [sys.executable, "-c", FIRST_CALL]
    done = forked.run(
        command, preload=forked.DJANGO, env=dict(os.environ), capture_output=True, text=True, timeout=100
    )
    assert done.returncode == 0, done.stderr


IN_A_LISTENER = """
import sys, redbolt, redbolt.compat
from sqlalchemy import create_engine, event, text
from sqlalchemy.orm import Session

url, name = sys.argv[1:]
notify = redbolt.idempotent(url, "notify", node_timeout=10)(lambda: None)
redbolt.compat.install()

def listener(*_):
    notify()

engine = create_engine("sqlite://")
engine.connect().close()
event.listen(type(engine) if name == "do_execute" else Session, name, listener)
with Session(engine) as session, session.begin():
    session.execute(text("SELECT 1"))
"""


@pytest.mark.slow
@pytest.mark.parametrize("event", ["after_begin", "after_commit", "after_transaction_end", "do_execute"])
def test_first_call_may_come_while_sqlalchemy_calls_its_listeners(valkey, event):
    command = [sys.executable, "-c", IN_A_LISTENER, valkey.url, event]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr
