"""Engine selection: by argument, by environment variable or by default."""

from __future__ import annotations

import importlib
import importlib.machinery
import os
import subprocess
import sys
from pathlib import Path

import pytest
import redis

import redbolt
import redbolt.compat
from redbolt._redis.clients.node import Node
from redbolt._redis.engine import engine_for
from redbolt.local import LocalNode
from tests.support.clients import eventually, raw

SRC = str(Path(redbolt.__file__).parents[1])
BLOCK_CORE_IMPORT = """
import sys
class Blocker:
    def find_spec(self, name, path=None, target=None):
        if name == "redbolt._core":
            raise ImportError("the core is blocked by a test")
sys.meta_path.insert(0, Blocker())
import redbolt
"""


def run_python(code: str, engine: str | None = None) -> str:
    """Run code in a new interpreter, and return its output."""
    environment = {name: value for name, value in os.environ.items() if name != "REDBOLT_ENGINE"}
    environment |= {"PYTHONPATH": SRC} | ({} if engine is None else {"REDBOLT_ENGINE": engine})
    run = subprocess.run(
        [sys.executable, "-c", code], env=environment, capture_output=True, text=True, timeout=60, check=False
    )
    assert run.returncode == 0, run.stderr
    return run.stdout.strip()


def test_requested_engine_kind_is_used(engine_of, engine_kind: str) -> None:
    engine = engine_of("redis://127.0.0.1:1")
    assert engine.kind == engine_kind
    module = type(engine).__module__
    assert module == "redbolt._core" if engine_kind == "native" else module.startswith("redbolt._redis.pure")
    assert type(engine.votes()).__module__.split(".")[:3] == module.split(".")[:3]
    assert engine is redbolt.Lock("redis://127.0.0.1:1", "name", engine=engine_kind, replicas=0)._lock_engine


def test_the_native_engine_is_compiled() -> None:
    core = importlib.import_module("redbolt._core")
    assert core.__file__ is not None
    assert core.__file__.endswith(tuple(importlib.machinery.EXTENSION_SUFFIXES))
    with open(core.__file__, "rb") as file:
        head = file.read(4)
    assert head in (b"\x7fELF", b"\xcf\xfa\xed\xfe", b"\xca\xfe\xba\xbe")
    assert isinstance(core.__loader__, importlib.machinery.ExtensionFileLoader)
    assert type(core.verdict).__name__ in ("cython_function_or_method", "builtin_function_or_method")


@pytest.mark.slow
def test_the_pure_engine_does_not_need_the_core() -> None:
    code = "redbolt.Lock('redis://127.0.0.1:1', 'name', engine='pure'); print('redbolt._core' in sys.modules)"
    assert run_python(BLOCK_CORE_IMPORT + code) == "False"


@pytest.mark.slow
def test_native_engine_is_the_default() -> None:
    assert run_python("import redbolt; print(redbolt.engine())") == "native (the default)"


@pytest.mark.slow
def test_an_unforced_engine_falls_back_to_pure_and_reports_the_reason() -> None:
    output = run_python(BLOCK_CORE_IMPORT + "print(redbolt.engine())")
    assert output == "pure (the native engine cannot be loaded: the core is blocked by a test)"
    code = "print(redbolt.Lock('redis://127.0.0.1:1', 'name')._lock_engine.kind)"
    assert run_python(BLOCK_CORE_IMPORT + code) == "pure"


@pytest.mark.slow
@pytest.mark.parametrize("how", ["argument", "environment"])
def test_a_forced_engine_never_falls_back(how: str) -> None:
    argument = ", engine='native'" if how == "argument" else ""
    code = f"""
url = 'redis://127.0.0.1:1'
for call in (lambda: redbolt.engine({argument[9:]}), lambda: redbolt.Lock(url, 'name'{argument})):
    try:
        call()
    except ImportError as error:
        print(error)
    else:
        print("it fell back")
"""
    source = "forced by engine=" if how == "argument" else "forced by REDBOLT_ENGINE"
    message = f"the native engine is {source}, but cannot be loaded: the core is blocked by a test"
    assert run_python(BLOCK_CORE_IMPORT + code, None if how == "argument" else "native").splitlines() == [
        message,
        message,
    ]


@pytest.mark.slow
def test_the_environment_forces_an_engine() -> None:
    lock = "redbolt.Lock('redis://127.0.0.1:1', 'name')"
    code = f"import redbolt; print(redbolt.engine(), {lock}._lock_engine.kind)"
    assert run_python(code, "pure") == "pure (forced by REDBOLT_ENGINE) pure"
    assert run_python(code, "native") == "native (forced by REDBOLT_ENGINE) native"
    assert run_python(code, "") == "native (the default) native"


@pytest.mark.slow
def test_engine_argument_overrides_the_environment_variable() -> None:
    lock = "redbolt.Lock('redis://127.0.0.1:1', 'name', engine='native')"
    code = f"import redbolt; print({lock}._lock_engine.kind)"
    assert run_python(code, "pure") == "native"


def test_unknown_engine_name_raises_value_error(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ValueError, match="no engine 'fast'"):
        redbolt.Lock("redis://127.0.0.1:1", "name", engine="fast")
    monkeypatch.setenv("REDBOLT_ENGINE", "fast")
    with pytest.raises(ValueError, match="no engine 'fast'"):
        redbolt.engine()


def test_engines_are_shared_by_kind_and_node_list(engine_kind: str) -> None:
    nodes = (Node(port=1), Node(port=2))
    engine = engine_for(nodes, engine_kind)
    assert engine_for((Node(port=1), Node(port=2)), engine_kind) is engine
    assert engine_for(nodes[::-1], engine_kind) is not engine
    assert engine_for(nodes[:1], engine_kind) is not engine
    assert engine_for((Node(port=1, db=1), Node(port=2)), engine_kind) is not engine
    redbolt.close()
    assert engine_for(nodes, engine_kind) is not engine


def test_close_also_closes_connections_reopened_after_an_earlier_close(
    engine_kind: str, valkey: LocalNode
) -> None:
    def connections() -> int:
        return int(raw(valkey, "INFO", "clients")["connected_clients"])

    lock = redbolt.Lock(valkey.url, "name", engine=engine_kind)
    others = connections()
    for _ in range(2):
        with lock:
            pass
        redbolt.close()
    eventually(lambda: connections() <= others)


SLOW_IMPORT_PROGRAM = """
import threading, time
from redbolt import Lock
from redbolt._redis.protocol import commands

class Slow(tuple):
    def __len__(self):
        begun.set()
        time.sleep(0.2)
        return super().__len__()

begun = threading.Event()
commands.COMMANDS = Slow(commands.COMMANDS)  # the core looks at it while it is loaded
first = threading.Thread(target=lambda: Lock("redis://localhost", "name", engine="native"))
first.start()
begun.wait()
print(Lock("redis://127.0.0.1", "name", engine="native").nodes)
first.join()
"""


@pytest.mark.slow
def test_lock_can_be_created_while_another_thread_loads_the_core() -> None:
    """During the core's import, its classes exist before their data is initialized, and must not be used."""
    environment = {**os.environ, "REDBOLT_ENGINE": "pure"}  # else the import would load the core
    done = subprocess.run(
        [sys.executable, "-c", SLOW_IMPORT_PROGRAM],
        env=environment,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert "127.0.0.1:6379" in done.stdout


LOCK_PROGRAM = """
import sys
import redbolt
with redbolt.Lock({url!r}, "name", engine={engine!r}) as lock:
    print(redbolt.engine(lock).name, lock.held, "redbolt._core" in sys.modules)
"""
BREAK_CORE_IMPORT = """
import importlib.util, sys
class Broken:
    def find_spec(self, name, path=None, target=None):
        return importlib.util.spec_from_loader(name, self) if name == "redbolt._core" else None
    def create_module(self, spec):
        return None
    def exec_module(self, module):
        {body}
sys.meta_path.insert(0, Broken())
"""


@pytest.mark.every_case
@pytest.mark.parametrize("body", ["raise ImportError", "raise AttributeError", "raise RuntimeError", "pass"])
@pytest.mark.heavy
def test_a_broken_or_outdated_core_gives_the_pure_engine(valkey: LocalNode, body: str) -> None:
    code = BREAK_CORE_IMPORT.format(body=body) + LOCK_PROGRAM.format(url=valkey.url, engine=None)

    assert run_python(code).startswith("pure True")


@pytest.mark.heavy
def test_the_core_is_not_loaded_if_the_pure_engine_is_forced(valkey: LocalNode) -> None:
    assert run_python(LOCK_PROGRAM.format(url=valkey.url, engine=None), "pure") == "pure True False"


@pytest.mark.heavy
def test_lock_can_use_the_native_engine_after_an_import_with_pure_forced(valkey: LocalNode) -> None:
    assert run_python(LOCK_PROGRAM.format(url=valkey.url, engine="native"), "pure") == "native True True"


def test_engine_of_a_redis_py_lock_without_install_names_the_next_step(tmp_path):
    lock = redis.Redis.from_url(f"unix://{tmp_path}/s").lock("name")  # creating a lock does not connect
    message = r"^expected a redbolt lock, not redis\.lock\.Lock\. .* call redbolt\.compat\.install\(\) first"
    with pytest.raises(TypeError, match=message):
        redbolt.engine(lock)


def test_engine_of_another_object_does_not_ask_for_a_second_install():
    undo = redbolt.compat.install()
    try:
        with pytest.raises(TypeError, match=r"^expected a redbolt lock, not object$"):
            redbolt.engine(object())
    finally:
        undo()
