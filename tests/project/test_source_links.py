"""Each page of the API reference links to the files that define its entries.

In a checkout and on GitHub the entries are only ``:::`` lines, so these links lead a reader to the text.
"""

import inspect
import pkgutil
import re
import sys
from pathlib import Path

import pytest

import redbolt
from tests.support.docs import ROOT

PACKAGE = Path(redbolt.__file__).parent
PAGES = sorted(page for page in ROOT.glob("docs/api/*.md") if page.name != "index.md")


def file_that_defines(entry: str) -> str:
    """A path within the package. ``__module__`` cannot tell it: some classes name their public module."""
    target = inspect.unwrap(pkgutil.resolve_name(entry))
    name = target.__qualname__.partition(".")[0]  # for a method, that of its class
    definition = getattr(sys.modules[target.__module__], name)
    [path] = [
        Path(module.__file__)
        for module_name, module in list(sys.modules.items())
        if module_name.startswith("redbolt.")
        and vars(module).get(name) is definition
        and module.__file__.endswith(".py")
        and re.search(rf"^(class|def|async def) {name}\b", inspect.getsource(module), re.MULTILINE)
    ]
    return path.relative_to(PACKAGE).as_posix()


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_a_page_links_to_the_source_of_its_entries_in_their_order(page):
    text = page.read_text()
    files = dict.fromkeys(map(file_that_defines, re.findall(r"^::: (\S+)", text, re.MULTILINE)))
    links = re.findall(r"\[[^]]+\]\(\.\./\.\./src/[^)]+\)", text)
    assert links == [f"[`{file}`](../../src/redbolt/{file})" for file in files]
