"""CONTRIBUTING.md names the folders and the fixtures that the repository has."""

import re

from tests.support.docs import ROOT

GUIDE = (ROOT / "CONTRIBUTING.md").read_text()


def names_in_column(heading: str, column: int) -> set[str]:
    """The single words in backticks, in one column of the table below a heading."""
    section = GUIDE.partition(f"# {heading}\n")[2].partition("\n#")[0]
    cells = [row.split(" | ")[column] for row in section.splitlines() if row.startswith("| ")]
    return set(re.findall(r"`([a-z_]+)`", " ".join(cells)))


def test_it_lists_the_packages_without_a_folder_of_tests():
    packages = {path.parent.name for path in ROOT.glob("src/redbolt/*/__init__.py")}
    without_folder = {name for name in packages if not (ROOT / "tests" / name.lstrip("_")).is_dir()}
    assert names_in_column("Which folder", 0) == without_folder


def test_the_fixtures_that_it_recommends_exist():
    conftest = (ROOT / "tests/conftest.py").read_text()
    fixtures = set(re.findall(r"^@pytest\.fixture.*\ndef (\w+)", conftest, re.MULTILINE))
    assert names_in_column("Which fixture", 1) - fixtures == {"url"}  # an attribute of a server


def test_it_names_each_folder_of_the_benchmark():
    [row] = [line for line in GUIDE.splitlines() if line.startswith("| `bench/` |")]
    folders = {path.parent.name for path in ROOT.glob("bench/*/*") if path.suffix in {".py", ".c", ".txt"}}
    assert set(re.findall(r"`(\w+)/`", row)) == {"bench", *folders}
