"""`install` patches valkey-py when the program imports it, and does not import it itself."""

import os
import subprocess
import sys

import pytest

from tests.support.clients import SLACK

START = """
import sys
import redbolt.compat

def is_patched():
    import valkey.lock, valkey.asyncio.lock
    methods = valkey.lock.Lock.do_acquire, valkey.asyncio.lock.Lock.do_acquire, valkey.Valkey.parse_response
    [answer] = {method.__globals__["__name__"].startswith("redbolt.") for method in methods}
    return answer

finders = sys.meta_path.copy()
undo = redbolt.compat.install()
assert "valkey" not in sys.modules
"""
IMPORT_LATER = """
import importlib.util, pathlib
from importlib.machinery import SourceFileLoader

assert pathlib.Path(importlib.util.find_spec("valkey").loader.get_filename()).name == "__init__.py"
from valkey.asyncio.lock import Lock
import valkey

assert is_patched()
assert type(valkey.__loader__) is type(valkey.__spec__.loader) is SourceFileLoader
assert redbolt.compat.install() == undo
with valkey.from_url(sys.argv[1]).lock("name", 60) as lock:
    assert redbolt.engine(lock).name in ("native", "pure"), redbolt.engine(lock)
undo()
assert not is_patched()
"""
UNDO_FIRST = """
undo()
assert sys.meta_path == finders
assert not is_patched()
"""
WITH_TRACER_HOOK = """
import wrapt

seen = []
wrapt.register_post_import_hook(seen.append, "valkey")
assert is_patched()
assert seen == [sys.modules["valkey"]]
undo()
assert not is_patched()
"""
WITH_DELEGATING_HOOK = """
class Hook:
    def find_spec(self, *arguments):
        specs = (finder.find_spec(*arguments) for finder in sys.meta_path if finder is not self)
        return next(filter(None, specs), None)

sys.meta_path.insert(1, Hook())
assert is_patched()
"""
INSTALL_DURING_IMPORT = """
import threading

importing, installing = threading.Event(), threading.Event()

def pause_import(event, arguments):
    if event == "import" and arguments[0] == "valkey.sentinel":
        importing.set()
        installing.wait()

def resume_import(frame, event, argument):
    if frame.f_code.co_name == "imported_valkey":
        installing.set()

sys.addaudithook(pause_import)
threading.Thread(target=__import__, args=["valkey"]).start()
importing.wait()
sys.setprofile(resume_import)
redbolt.compat.install()
assert is_patched()
"""
NOT_INSTALLED = """
sys.path.clear()
try:
    import valkey
except ModuleNotFoundError as error:
    assert error.name == "valkey"
assert "valkey" not in sys.modules
"""
FOLDER_OF_THAT_NAME = """
import os

os.mkdir("valkey")
sys.path[:] = [os.getcwd()]
import valkey
assert valkey.__file__ is None
assert redbolt.compat.install() == undo
"""
CASES = {
    "import later": IMPORT_LATER,
    "undo first": UNDO_FIRST,
    "with a tracer's hook": pytest.param(WITH_TRACER_HOOK, marks=pytest.mark.slow),
    "with a hook that asks all others": pytest.param(WITH_DELEGATING_HOOK, marks=pytest.mark.slow),
    "install during the import": pytest.param(INSTALL_DURING_IMPORT, marks=pytest.mark.slow),
    "not installed": pytest.param(NOT_INSTALLED, marks=pytest.mark.slow),
    "a folder of that name": FOLDER_OF_THAT_NAME,
}


def run(code, url, folder, **variables):
    command = sys.executable, "-c", START + code, url
    done = subprocess.run(
        command, cwd=folder, env=os.environ | variables, capture_output=True, text=True, timeout=60 * SLACK
    )
    return done.returncode, done.stderr


@pytest.mark.parametrize("code", CASES.values(), ids=CASES)
def test_valkey_py_is_patched_only_on_import(valkey, tmp_path, code):
    assert run(code, valkey.url, tmp_path) == (0, "")


@pytest.mark.slow
def test_valkey_py_is_patched_if_all_imports_are_lazy(valkey, tmp_path):
    assert run(IMPORT_LATER, valkey.url, tmp_path, PYTHON_LAZY_IMPORTS="all") == (0, "")
