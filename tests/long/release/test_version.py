"""The pages that name the version agree with the package."""

import re

import pytest

import redbolt
from tests.long.release.tools import ROOT


def test_the_changelog_has_a_section_for_this_version():
    sections = re.findall(r"^## (.*)", (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"), re.MULTILINE)
    assert redbolt.__version__ in sections


@pytest.mark.parametrize("page", ["README.md", "README.zh-CN.md"])
def test_a_readme_names_this_version(page):
    assert redbolt.__version__ in (ROOT / page).read_text(encoding="utf-8")
