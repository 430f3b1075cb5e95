"""Tools that inspect the public names see the same things before and after their first use."""

import subprocess
import sys
import typing

import pytest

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
