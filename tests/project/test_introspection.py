"""Tools that inspect the public names see the same things before and after their first use."""

import inspect
import pkgutil
import pydoc
import re
import subprocess
import sys
import typing

import pytest

from tests.support.docs import ROOT

PATCH_UNUSED_NAMES = """
import inspect, redbolt.asyncio
from unittest import mock

for name in redbolt.asyncio.__all__:
    with mock.patch(f"redbolt.asyncio.{name}") as patched:
        pass
    if inspect.iscoroutinefunction(getattr(redbolt.asyncio, name)):
        print(name, type(patched).__name__)
"""


@pytest.mark.heavy
def test_mock_of_a_coroutine_function_that_was_never_used_is_awaitable():
    lines = subprocess.check_output([sys.executable, "-c", PATCH_UNUSED_NAMES], text=True).splitlines()

    assert "forget_result AsyncMock" in lines
    assert all(line.endswith(" AsyncMock") for line in lines)


def test_type_hints_of_a_generic_constructor_can_be_resolved(module):
    assert "locks" in typing.get_type_hints(module.MultiLock.__init__)


@pytest.mark.parametrize(
    "name",
    ["servers.Servers.lock", "sql.Servers.lock", "zookeeper.Servers.lock", "compat.redis_py.Lock.__init__"],
)
def test_type_hints_of_a_method_of_a_generic_class_can_be_resolved(name):
    assert "name" in typing.get_type_hints(pkgutil.resolve_name(f"redbolt.{name}"))


def documented_names():
    pages = (page.read_text() for page in ROOT.glob("docs/api/*.md"))
    return sorted(name for page in pages for name in re.findall(r"^::: (\S+)", page, re.MULTILINE))


@pytest.mark.heavy
def test_help_and_getsource_show_each_documented_class():
    objects = {name: pkgutil.resolve_name(name) for name in documented_names()}
    classes = {name: found for name, found in objects.items() if inspect.isclass(found)}
    assert "redbolt.Lock" in classes

    for name, cls in classes.items():
        assert re.search(rf"^class {cls.__name__}\b", inspect.getsource(cls), re.MULTILINE), name
        assert cls.__doc__.splitlines()[0] in pydoc.render_doc(name, renderer=pydoc.plaintext), name


@pytest.mark.heavy
@pytest.mark.parametrize(
    "name",
    [
        "lease.State",
        "election.Leader",
        "asyncio.election.Leader",
        "servers.Servers",
        "asyncio.servers.Servers",
    ],
)
def test_class_in_a_submodule_is_found_after_a_plain_import(name):
    program = f"import redbolt; print(redbolt.{name}.__name__)"
    assert subprocess.check_output([sys.executable, "-c", program], text=True).strip() == name.split(".")[-1]
