"""Every Python block of the README and the docs runs on its own, and every link in them has a target."""

import importlib
import pkgutil
import re
from contextlib import closing

import pytest

from tests.support import forked
from tests.support.docs import ROOT, Runner, blocks

PAGES = sorted(str(path.relative_to(ROOT)) for path in [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")])
API_ENTRY = re.compile(r"^::: (redbolt(?:\.[A-Za-z]\w*)+)$", re.MULTILINE)  # public names only
USES_FRAMEWORK = re.compile(r"^(from|import) [\w.]*(django|fastapi|sqlalchemy|psycopg)", re.MULTILINE)
PYTHON_BLOCKS = [
    block
    for page in PAGES
    for block in blocks(page)
    if block.info.startswith("python") and "zk://" not in block.code  # see test_zookeeper_example.py
]


@pytest.fixture(scope="module")
def runners():
    """A runner for most blocks, and one for those that use a web framework or a database."""
    with closing(Runner()) as plain, closing(Runner(forked.WEB)) as with_frameworks:
        yield plain, with_frameworks


@pytest.mark.slow
@pytest.mark.gate(whole=True)
@pytest.mark.parametrize("block", PYTHON_BLOCKS, ids=str)
def test_each_python_code_block_runs_standalone(block, runners, valkeys):
    plain, with_frameworks = runners
    runner = with_frameworks if USES_FRAMEWORK.search(block.code) else plain
    code, output = runner.run(block, [node.url for node in valkeys][:3])
    assert code == 0, output


def slug(heading):
    """The anchor that GitHub gives to a heading."""
    return re.sub(r"[^\w\- ]", "", heading.strip().lower()).replace(" ", "-")


def anchors(path):
    text = re.sub(r"^```.*?^```$", "", path.read_text(), flags=re.MULTILINE | re.DOTALL)
    return {slug(heading) for heading in re.findall(r"^#+ (.*)$", text, re.MULTILINE)}


@pytest.mark.parametrize("page", PAGES)
@pytest.mark.heavy
def test_every_relative_link_has_an_existing_target(page):
    text = re.sub(r"^```.*?^```$", "", (ROOT / page).read_text(), flags=re.MULTILINE | re.DOTALL)
    for link in re.findall(r"\]\(([^)\s]+)\)", text):
        if re.match(r"\w+:", link):
            continue
        name, _, anchor = link.partition("#")
        target = (ROOT / page).parent / name if name else ROOT / page
        assert target.exists(), link
        assert not anchor or anchor in anchors(target), link


@pytest.mark.parametrize("page", PAGES)
@pytest.mark.heavy
def test_a_link_to_the_api_reference_names_its_class_or_function(page):
    path = ROOT / page
    for text, file, anchor in re.findall(r"\[([^]]+)\]\(([./\w]*\bapi/[^)#]*)#?([^)]*)\)", path.read_text()):
        if page.startswith("README") and file == "docs/api/index.md":
            continue
        entries = {slug(name): name for name in API_ENTRY.findall((path.parent / file).read_text())}
        assert anchor in entries, f"[{text}]({file}) needs the anchor of a class or function"
        name = entries[anchor].rpartition(".")[2]
        assert re.search(rf"`[\w.]*\b{name}\b[\w.]*`", text), f"[{text}] does not name `{name}`"


@pytest.mark.parametrize("page", [page for page in PAGES if page.startswith("docs/api/")])
def test_each_api_entry_has_a_heading_and_links_to_the_file_with_its_docstring(page):
    text = (ROOT / page).read_text()
    for name in API_ENTRY.findall(text):
        pointer = rf'Read the docstring in \S+\(\.\./\.\./(\S+)\), or with `help\("{name}"\)`\.'
        entry = re.search(rf"^## `{name}`\n\n{pointer}\n\n::: {name}$", text, re.MULTILINE)
        assert entry, f"{name} needs a heading and a link, like the other entries"
        summary = pkgutil.resolve_name(name).__doc__.splitlines()[0]
        assert summary in (ROOT / entry[1]).read_text(), name


def test_the_chinese_readme_has_the_links_of_the_english_one():
    english, chinese = (
        re.findall(r"\]\((\w[^)]+)\)", (ROOT / f"README{kind}.md").read_text()) for kind in ("", ".zh-CN")
    )
    assert set(english) - {"README.zh-CN.md"} == set(chinese) - {"README.md"}


@pytest.mark.parametrize(
    "name", ["redbolt", "redbolt.asyncio", "redbolt.admin", "redbolt.local", "redbolt.compat.redis_py"]
)
def test_the_api_reference_covers_every_export(name):
    text = "".join(page.read_text() for page in ROOT.glob("docs/api/*.md"))
    documented = [pkgutil.resolve_name(path) for path in re.findall(r"^::: (\S+)", text, re.MULTILINE)]
    module = importlib.import_module(name)
    assert [export for export in module.__all__ if getattr(module, export) not in documented] == []
