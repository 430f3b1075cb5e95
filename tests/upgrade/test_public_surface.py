"""A program written for an earlier release still works: what it imports, calls, reads and sets exists.

Additions are allowed. `python -m tests.upgrade.surface` has recorded the public API of each release.
"""

from __future__ import annotations

import inspect
import json
import re
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.support import old_release
from tests.upgrade.surface import describe, project

ROOT = Path(__file__).parents[2]
RELEASES = {
    name: json.loads((ROOT / f"tests/upgrade/surface/{name}.json").read_text())
    for name in old_release.COMMITS
}

NEVER_DOCUMENTED = re.compile(
    r"redbolt\.Transaction(\(\): parameter|\.(awake|cancelled|commands|done|error|gone|has_overrun"
    r"|is_stranded|is_task|last|prepare_to_wait|read|session|wake|writes) is gone)"
)
"""What `Transaction` had at 0.1.0-2 from the private classes that queued transactions, and its constructor:
only an object that a lock has created can be entered.
"""


def recorded(section):
    """Each distinct entry of a section, as the first release that recorded it and the entry's name."""
    first = {}
    for release, record in RELEASES.items():
        for name, entry in record.get(section, {}).items():
            first.setdefault((name, json.dumps(entry)), (release, name))
    return list(first.values())


def check(lost):
    """Fail with a list of everything that is missing, one line each."""
    __tracebackhide__ = True
    if lost := list(lost):
        pytest.fail("\n".join(["a program written for that release misses this:", *lost]), pytrace=False)


# ---- calls ----


def lost_parameters(before, after):
    """The reasons why a call that the signature ``before`` allows fails with the signature ``after``."""
    places = list(after.parameters)
    various = inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD
    named = {name: new for name, new in after.parameters.items() if new.kind not in various}
    for place, (name, old) in enumerate(before.parameters.items()):
        new = named.pop(name, None)
        if old.kind in various:
            if all(each.kind is not old.kind for each in after.parameters.values()):
                yield f"parameter {old} is gone"
            continue
        by_place = old.kind is old.POSITIONAL_OR_KEYWORD
        if new is None:
            yield f"parameter {name} is gone"
        elif new.kind is new.POSITIONAL_ONLY and old.kind is not old.POSITIONAL_ONLY:
            yield f"parameter {name} cannot be given by name"
        elif by_place and (new.kind is new.KEYWORD_ONLY or places.index(name) != place):
            yield f"parameter {name} cannot be given at its place"
        elif old.default is not old.empty and new.default is new.empty:
            yield f"parameter {name} has to be given"
        elif old.default is not old.empty and new.default != old.default:
            yield f"the default of {name} was {old.default!r} and is {new.default!r}"
    for name, new in named.items():
        if new.default is new.empty:
            yield f"parameter {name} is new and has to be given"


def lost_calls(path, texts, ways):
    """The differences between the recorded and the current signatures, where these break a call."""
    if bool(texts) != bool(ways):
        yield f"{path} {'is no function any more' if texts else 'was a value and is a function'}"
        return
    for before, awaited in describe.read(texts):
        found = []
        for after, awaits in ways:
            found.append(list(lost_parameters(before, after)))
            if awaits != awaited:
                found[-1].append(f"its result {'has to' if awaits else 'cannot'} be awaited")
        yield from (f"{path}(): {lost}" for lost in min(found, key=len))


# ---- classes and objects ----


def lost_members(path, members, kind):
    """The members that a class no longer has, or that are called differently."""
    for name, texts in members.items():
        member = getattr(kind, name, None)
        if not hasattr(kind, name) or (hasattr(object, name) and member is getattr(object, name)):
            yield f"{path}.{name} is gone"
        else:
            yield from lost_calls(f"{path}.{name}", texts, describe.ways_of(member))


def lost_attributes(path, attributes, thing):
    """The attributes of an object that are missing, have another value, or can no longer be set."""
    now = describe.attributes(thing)
    for name, (value, settable) in attributes.items():
        if name not in now:
            yield f"{path}().{name} {'was a value and is a function' if hasattr(thing, name) else 'is gone'}"
            continue
        if value and now[name][0] != value:
            yield f"{path}().{name} of a new object was {value} and is {now[name][0] or 'something else'}"
        if settable and not now[name][1]:
            yield f"{path}().{name} cannot be set"


def lost_of(release, path):
    """Everything that a program misses of a class, a function or a value."""
    then, sample = RELEASES[release]["things"][path], describe.sample(path)
    thing = type(sample) if "(" in path else describe.find(path)
    if thing is None:
        yield f"{path} is gone"
        return
    if "members" not in then:
        yield from lost_calls(path, then["calls"], describe.ways_of(thing))
        return
    for base in then["bases"]:
        if describe.find(base) not in thing.__mro__:
            yield f"{path} is no {base}"
    if then["calls"]:
        yield from lost_calls(path, then["calls"], describe.maker(thing))
    yield from lost_members(path, then["members"], thing)
    if sample is not None:
        if not isinstance(sample, thing):
            yield f"a program gets a {type(sample).__name__}, which is no {path}"
        yield from lost_attributes(path, then.get("attributes", {}), sample)


# ---- the package ----


@pytest.mark.parametrize(("release", "module"), recorded("modules"))
def test_every_name_can_be_imported(release, module):
    names, offered = RELEASES[release]["modules"][module], describe.names(module)
    found = {name: describe.find(f"{module}.{name}") for name in names}
    check(f"{module}.{name} is gone" for name in names if found[name] is None)
    check(f"{name} is not in {module}.__all__" for name in names if name not in offered)
    others = {name: path for name, path in names.items() if describe.find(path) not in (found[name], None)}
    check(f"{module}.{name} is another one than {path}" for name, path in others.items())


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.slow
def test_an_import_brings_the_same_modules(release):
    """`import redbolt` is enough for `redbolt.errors.LockError`."""
    then = RELEASES[release]["imported with"]
    now = describe.imported_with(*then)
    check(
        f"import {each} does not bring {name}"
        for each in then
        for name in then[each]
        if name not in now[each]
    )


@pytest.mark.parametrize(("release", "path"), recorded("things"))
def test_it_can_be_used_as_before(release, path):
    check(lost for lost in lost_of(release, path) if not NEVER_DOCUMENTED.match(lost))


# ---- outside the package ----


@pytest.mark.parametrize(("release", "command"), recorded("cli"))
def test_the_command_has_the_same_options(release, command):
    then, now = RELEASES[release]["cli"][command], project.cli()[command]
    check(f"{command} has no {name}" for name in then if name not in now)
    check(
        f"{command} {name} has lost: {fact}" for name in then for fact in then[name] if fact not in now[name]
    )
    check(f"{command} requires {name}" for name in now.keys() - then.keys() if "optional" not in now[name])


@pytest.mark.parametrize(("release", "command"), recorded("bench"))
def test_the_benchmark_has_the_same_options(release, command):
    parser, then = project.parser(command), RELEASES[release]["bench"][command]
    call = f"python -m bench {command}".strip()
    check(f"{call} {way}: {why}" for way in then["ways"] if (why := project.refusal(parser, way)))
    now = project.options(parser)["defaults"]
    check(f"{call} has no {name}" for name in then["defaults"] if name not in now)
    changed = {name: value for name, value in then["defaults"].items() if now[name] != value}
    check(f"{call}: the default of {name} was {value} and is {now[name]}" for name, value in changed.items())


@pytest.mark.parametrize(("release", "what"), recorded("make"))
def test_make_has_the_same_targets_and_variables(release, what):
    now = project.making(ROOT)[what]
    check(
        f"{name} is not among the {what} of the Makefile"
        for name in RELEASES[release]["make"][what]
        if name not in now
    )


@pytest.mark.parametrize("release", RELEASES)
def test_the_same_variables_of_the_environment_are_read(release):
    now = project.variables(ROOT)
    check(f"nothing reads {name}" for name in RELEASES[release]["environment"] if name not in now)


@pytest.mark.parametrize("release", RELEASES)
def test_it_can_be_installed_as_before(release):
    then, now = RELEASES[release]["installing"], project.installing(ROOT)
    check(f"there is no redbolt[{extra}]" for extra in then["extras"] if extra not in now["extras"])
    check(f"there is no command {name}" for name in then.get("commands", ()) if name not in now["commands"])
    least = dict(need.split(">=") for need in then["needs"])
    needs = [(need, least.get(need.name)) for need in map(Requirement, now["needs"])]
    check(
        f"{need}: {version} was enough"
        for need, version in needs
        if version and version not in need.specifier
    )
