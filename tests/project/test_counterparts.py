"""The header of each source file of an engine names the files that do the same job in the other engine."""

import re

from tests.support.docs import ROOT

PURE = "src/redbolt/_redis/pure/"
CORE = "_core/"
SOURCES = (f"{PURE}*.py", f"{CORE}*.pyx", f"{CORE}*.pxi", f"{CORE}*.pxd", f"{CORE}*.h")
HEADER = re.compile(r'""".*?"""|/\*.*?\*/|(?:#[^\n]*\n)+', re.DOTALL)
COUNTERPARTS = re.compile(r"^[#* ]*Counterparts: (.+?)\.(?:\s|$)", re.DOTALL | re.MULTILINE)


def counterparts_by_file():
    """Return the paths that each file's header names, or None if the header lacks the line."""
    found = {}
    for path in (path for pattern in SOURCES for path in ROOT.glob(pattern)):
        header = HEADER.match(path.read_text(encoding="utf-8"))
        line = header and COUNTERPARTS.search(header[0])
        names = set(re.findall(r"[\w/.]+", line[1])) - {"none"} if line else None
        found[path.relative_to(ROOT).as_posix()] = names
    return found


def pairs():
    return {(file, name) for file, names in counterparts_by_file().items() for name in names or ()}


def test_each_header_names_its_counterparts_or_says_that_it_has_none():
    found = counterparts_by_file()

    assert {f"{PURE}engine.py", f"{CORE}engine.pxi"} <= found.keys()
    assert [file for file, names in found.items() if names is None] == []


def test_each_counterpart_is_an_existing_file_of_the_other_implementation():
    assert {(file, name) for file, name in pairs() if not (ROOT / name).is_file()} == set()
    assert {(file, name) for file, name in pairs() if file.startswith(CORE) == name.startswith(CORE)} == set()


def test_the_files_of_both_engines_name_each_other():
    between_engines = {(file, name) for file, name in pairs() if name.startswith((PURE, CORE))}

    assert {(file, name) for file, name in between_engines if (name, file) not in between_engines} == set()
