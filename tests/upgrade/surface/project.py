"""Describe what a checkout offers besides the package: the options of the command and of the benchmark, the
make targets, the environment variables, and the extras that can be installed.
"""

import argparse
import re
import tomllib
from unittest.mock import patch

from bench.__main__ import main
from tests.upgrade.surface import describe

_ENV_LOOKUP = re.compile(r"""(?:environ(?:ment)?(?:\.get\(|\[)|envvar=)"(REDBOLT_\w+)""")
_SWITCH = re.compile(r"""switch\("(\w+)"\)""")


# ---- python -m bench ----


class _ParserCaptured(BaseException):
    """Raised to stop a benchmark command and hand its argument parser to the caller."""


def parser(command):
    """The argument parser of ``python -m bench COMMAND``. An empty command is the benchmark itself."""

    def stop(parser, *arguments, **more):
        raise _ParserCaptured(parser)

    with patch.object(argparse.ArgumentParser, "parse_known_args", stop):
        try:
            main(command.split())
        except _ParserCaptured as found:
            return found.args[0]
    raise AssertionError(f"python -m bench {command} reads no options")


def commands():
    """The commands of ``python -m bench``, from its help text."""
    return ["", *re.findall(r"python -m bench (\w+) --help", parser("").epilog)]


def options(parser):
    """The defaults of all options, and the accepted spellings of each option."""
    defaults, spellings = {}, []
    for action in parser._actions:
        if isinstance(action, argparse._HelpAction):
            continue
        for option in action.option_strings or [""]:
            defaults[option or action.dest] = repr(action.default)
            if action.nargs in (0, "*", "?"):
                spellings.append(option)
            if action.nargs != 0:
                sample = (
                    "pure"
                    if action.metavar in ("REGEX", "ROW") and parse_error(parser, f"{option} 1")
                    else "1"
                )
                spellings += [f"{option} {choice}".strip() for choice in action.choices or [sample]]
    return {"defaults": defaults, "ways": sorted(filter(None, spellings))}


def parse_error(parser, spelling):
    """Return the parser's error message for this command line, or "" if the parser accepts it."""
    errors = []
    parser.error = errors.append  # error() would end the process
    parser.parse_args(spelling.split())
    return "; ".join(errors)


# ---- the command redbolt ----


def cli():
    """Return the parameters of each ``redbolt`` command, or {} if the checkout has no CLI."""
    if describe.find("redbolt._cli.main") is None:
        return {}
    group = describe.find("redbolt._cli.commands.cli")
    return {name: dict(_parameters(command)) for name, command in _commands("redbolt", group)}


def _commands(name, command):
    """Yield a command and all its subcommands, each with its full name, such as "redbolt run"."""
    yield name, command
    for word, each in getattr(command, "commands", {}).items():
        yield from _commands(f"{name} {word}", each)


def _parameters(command):
    """Yield each option name and argument position with its properties, such as default and choices."""
    position = 0
    for parameter in command.params:
        info = parameter.to_info_dict()
        facts = [
            f"{key}={info[key]!r}"
            for key in ("nargs", "default", "envvar", "multiple", "is_flag")
            if info.get(key)
        ]
        facts += [f"choice {choice}" for choice in info["type"].get("choices", ())]
        if not parameter.required:
            facts.append("optional")
        if parameter.param_type_name == "argument":
            position += 1
            yield f"argument {position}", facts
        else:
            yield from ((spelling, facts) for spelling in parameter.opts + parameter.secondary_opts)


# ---- files ----


def package_metadata(root):
    """The extras and commands that can be installed, and the required versions."""
    project = tomllib.loads((root / "pyproject.toml").read_text())["project"]
    return {
        "extras": sorted(project.get("optional-dependencies", ())),
        "commands": sorted(project.get("scripts", ())),
        "needs": [f"python{project['requires-python']}", *project["dependencies"]],
    }


def makefile_interface(root):
    """The make targets, and the variables that can be set for make."""
    text = (root / "Makefile").read_text()
    targets = " ".join(re.findall(r"^\.PHONY:(.*)", text, re.MULTILINE)).split()
    return {"targets": sorted(targets), "variables": sorted(re.findall(r"^(\w+) \?=", text, re.MULTILINE))}


def variables(root):
    """The environment variables that the package, its installation, the benchmark or the tests use."""
    folders = [root / "src", root / "bench", root / "tests"]
    files = [root / "setup.py", *(file for folder in folders for file in folder.rglob("*.py"))]
    text = "\n".join(file.read_text() for file in files)
    return {*_ENV_LOOKUP.findall(text), *(f"REDBOLT_{name}" for name in _SWITCH.findall(text))}


def documented_variables(root):
    """The environment variables that the documentation mentions."""
    files = [root / "setup.py", *root.glob("*.md"), *(root / "docs").rglob("*.md")]
    return set(re.findall(r"REDBOLT_[A-Z_]+", "\n".join(file.read_text() for file in files)))
