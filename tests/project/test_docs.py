"""Every Python block of the README and the docs runs on its own, and every link in them has a target."""

import importlib
import pkgutil
import re

import pytest

from tests.support.docs import ROOT, Runner, blocks

PAGES = sorted(str(path.relative_to(ROOT)) for path in [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")])
PYTHON_BLOCKS = [block for page in PAGES for block in blocks(page) if block.info.startswith("python")]


@pytest.fixture(scope="module")
def runner():
    command = Runner()
    yield command
    command.close()


@pytest.mark.slow
@pytest.mark.gate(whole=True)
@pytest.mark.parametrize("block", PYTHON_BLOCKS, ids=str)
def test_each_python_code_block_runs_standalone(block, runner, valkeys):
    code, output = runner.run(block, [node.url for node in valkeys][:3])
    assert code == 0, output


def slug(heading):
    """The anchor that GitHub gives to a heading."""
    return re.sub(r"[^\w\- ]", "", heading.strip().lower()).replace(" ", "-")


def anchors(path):
    text = re.sub(r"^```.*?^```$", "", path.read_text(), flags=re.MULTILINE | re.DOTALL)
    return {slug(heading) for heading in re.findall(r"^#+ (.*)$", text, re.MULTILINE)}


@pytest.mark.parametrize("page", PAGES)
def test_every_relative_link_has_an_existing_target(page):
    text = re.sub(r"^```.*?^```$", "", (ROOT / page).read_text(), flags=re.MULTILINE | re.DOTALL)
    for link in re.findall(r"\]\(([^)\s]+)\)", text):
        if re.match(r"\w+:", link):
            continue
        name, _, anchor = link.partition("#")
        target = (ROOT / page).parent / name if name else ROOT / page
        assert target.exists(), link
        assert not anchor or anchor in anchors(target), link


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
