"""The tables of methods, arguments and waiting mechanisms in the guides agree with the code."""

import ast
import inspect
from typing import get_args

import pytest

import redbolt
import redbolt.asyncio
from redbolt._profile.keywords import WaitingMethod
from tests.support.docs import ROOT

pytestmark = pytest.mark.parametrize("package", [redbolt, redbolt.asyncio], ids=["sync", "asyncio"])


def table(page, first_header):
    """The rows of a table, each a list of cells without their outer backticks."""
    paragraphs = (ROOT / "docs" / page).read_text().split("\n\n")
    [found] = [text for text in paragraphs if text.startswith(f"| {first_header} |")]
    return [[cell.strip(" `") for cell in row.split("|")[1:-1]] for row in found.splitlines()[2:]]


def usage(lock_type, name):
    """The name of a property, or the signature of a method without annotations, ``self`` and ``**``."""
    member = getattr(lock_type, name)
    if not callable(member):
        return name
    _, *parameters = inspect.signature(member).parameters.values()
    shown = [each.replace(annotation=each.empty) for each in parameters if each.kind != each.VAR_KEYWORD]
    return f"{name}{inspect.Signature(shown)}"


def test_the_method_table_shows_the_real_signatures(package):
    documented = [row[0] for row in table("locks.md", "method or property")]
    assert documented == [usage(package.Lock, call.partition("(")[0]) for call in documented]


def test_the_argument_table_shows_the_real_defaults(package):
    parameters = inspect.signature(package.Lock).parameters
    for name, default, _ in table("locks.md", "argument"):
        documented = inspect.Parameter.empty if default == "required" else ast.literal_eval(default)
        assert repr(documented) == repr(parameters[name].default), name


def test_the_argument_table_begins_with_the_eight_positional_arguments(package):
    parameters = inspect.signature(package.Lock).parameters.values()
    positional = [each.name for each in parameters if each.kind == each.POSITIONAL_OR_KEYWORD]
    assert [row[0] for row in table("locks.md", "argument")[:8]] == positional


def test_the_mechanism_table_lists_the_accepted_values_of_waiting(package, tmp_path):
    url = f"unix://{tmp_path}/s"  # creating a lock does not connect
    documented = tuple(ast.literal_eval(row[0]) for row in table("waiting.md", "`waiting=`"))
    assert documented == get_args(WaitingMethod)
    for mechanism in documented:
        lock_type = package.ReentrantLock if mechanism == "channel" else package.Lock
        lock_type(url, "name", waiting=mechanism)
    for mechanism in ("channel", "unlisted"):
        with pytest.raises(ValueError, match="waiting"):
            package.Lock(url, "name", waiting=mechanism)
