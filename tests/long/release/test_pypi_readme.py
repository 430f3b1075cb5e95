"""The files of a release carry a README that works on PyPI."""

import sys

import pytest

from tests.long.release import wheels
from tests.long.release.pypi_page import check_pypi_pages, read_metadata, readme_problems
from tests.long.release.pypi_readme import STAND_IN, commit_stand_in, for_pypi, repository_url
from tests.long.release.tools import ROOT, ReleaseCheckError, run
from tests.long.release.workflow_dry_run import jobs_of

PAGES = f"{STAND_IN}/blob/v1"
SMALL_PROJECT = '[project]\nname = "small"\nversion = "1"\nreadme = "README.md"\nclassifiers = []\n'


def write_project(tree, url=None):
    urls = "" if url is None else f'\n[project.urls]\nRepository = "{url}"\n'
    (tree / "pyproject.toml").write_text(SMALL_PROJECT + urls)


def test_converted_readme_has_working_links_and_installs_from_pypi():
    readme = for_pypi((ROOT / "README.md").read_text(encoding="utf-8"), STAND_IN, "v1")
    assert list(readme_problems(readme, ROOT, STAND_IN, "v1")) == []
    assert f'pip install "redbolt{wheels.readme_extras()}"' in readme
    assert "\nmake test" not in readme


@pytest.mark.parametrize("text", ["`a[0](b)`", "```python\na[0](b)\n```", "[a](https://other.example/b)"])
def test_conversion_keeps_code_and_absolute_links(text):
    assert for_pypi(text, STAND_IN, "v1") == text


def test_link_within_the_readme_leads_to_the_repository():
    assert for_pypi("[`a`](#b)", STAND_IN, "v1") == f"[`a`]({PAGES}/README.md#b)"


@pytest.mark.parametrize(
    ("readme", "problem"),
    [
        ("[a](LICENSE)", "is not absolute"),
        ("[a]\n\n[a]: LICENSE", "is not absolute"),
        ("<img alt='a' src='docs/overview.svg'>", "is not absolute"),
        (f"[a]({PAGES}/absent.md)", "missing file"),
        (f"[a]({PAGES}/README.md#absent)", "missing heading"),
        (f"![a]({PAGES}/docs/overview.svg)", "does not start with"),
        (f"[It]({PAGES}/LICENSE) is not on\nPyPI yet.", "only to a checkout"),
        (f"[Run]({PAGES}/LICENSE) `pip install .`", "only to a checkout"),
        ("", "no links"),
    ],
)
def test_broken_readme_is_reported(readme, problem):
    [found] = readme_problems(readme, ROOT, STAND_IN, "v1")
    assert problem in found


@pytest.mark.parametrize("suffix", ["", "/", ".git"])
def test_repository_url_loses_its_suffix(tmp_path, suffix):
    write_project(tmp_path, STAND_IN + suffix)
    assert repository_url(tmp_path) == STAND_IN


@pytest.mark.parametrize("url", [None, "", "git@repository.invalid:owner/redbolt.git"])
def test_tag_without_a_usable_url_stops_the_workflow_and_names_the_step(tmp_path, url):
    [guard] = [step for step in jobs_of("wheels")["sdist"]["steps"] if "pypi_readme" in step.get("run", "")]
    assert guard["if"] == jobs_of("wheels")["publish"]["if"]
    write_project(tmp_path, url)

    with pytest.raises(ReleaseCheckError, match=r'Cannot publish: .* step 2 of "The first upload"'):
        # -S hides the installed packages, because the workflow has none at this step.
        run(sys.executable, "-S", *guard["run"].split()[1:], cwd=tmp_path, PYTHONPATH=str(ROOT))


@pytest.mark.slow
@pytest.mark.optional  # needs git
def test_release_sdist_and_its_wheel_carry_the_pypi_readme(tmp_path, monkeypatch):
    tree, dist = tmp_path / "tree", tmp_path / "dist"
    run("git", "init", tree)
    write_project(tree)
    (tree / "README.md").write_text("# Small\n\n[简体中文](README.md#small)\n", encoding="utf-8")
    run("git", "add", ".", cwd=tree)
    commit_stand_in(tree)
    build = (sys.executable, "-m", "build", "--no-isolation", "--outdir")

    monkeypatch.setattr(wheels, "ROOT", tree)
    monkeypatch.setattr(wheels, "TAG", "v1")
    wheels.clone_for_release(tmp_path / "clone")
    run(*build, dist, tmp_path / "clone")  # builds the wheel from the sdist
    assert "2 files" in check_pypi_pages(list(dist.iterdir()), tree)
    assert all("Private :: Do Not Upload" in read_metadata(file) for file in dist.iterdir())

    run(*build, tmp_path / "unconverted", "--wheel", tree)
    with pytest.raises(ReleaseCheckError, match="is not absolute"):
        check_pypi_pages(list(tmp_path.glob("unconverted/*")), tree)
