"""The workflows pin their runners, and a rehearsal gives a job what GitHub would give it."""

import pytest

from tests.long.release.rehearsal import Rehearsal, jobs_of
from tests.long.release.tools import ROOT, Failure, run

NEEDS_HISTORY = {"run": 'git rev-parse --verify "$GITHUB_REF_NAME^"'}


@pytest.fixture
def rehearsal(tmp_path):
    repository = tmp_path / "repository"
    run("git", "init", repository)
    author = ("-c", "user.name=Ann", "-c", "user.email=ann@example.org")
    for message in ("first", "second"):
        run("git", *author, "commit", "--allow-empty", "--message", message, cwd=repository)
    return Rehearsal(repository, tmp_path)


@pytest.mark.parametrize("workflow", sorted(ROOT.glob(".github/workflows/*.yml")), ids=lambda path: path.stem)
def test_the_runners_are_pinned(workflow):
    assert "-latest" not in workflow.read_text()


@pytest.mark.optional  # git
def test_a_checkout_is_shallow_by_default(rehearsal):
    with pytest.raises(Failure, match="git rev-parse"):
        rehearsal.run_job("job", {"steps": [{"uses": "actions/checkout@v6"}, NEEDS_HISTORY]})


@pytest.mark.optional  # git
def test_the_sdist_is_built_from_a_full_clone(rehearsal):
    checkout = jobs_of("wheels")["sdist"]["steps"][0]
    workspace = rehearsal.run_job("job", {"steps": [checkout, NEEDS_HISTORY]})
    assert run("git", "log", "--format=%s", cwd=workspace).split() == ["second", "first"]


def test_a_missing_artifact_is_a_failure(tmp_path):
    upload = {"uses": "actions/upload-artifact@v6", "with": {"name": "dist", "path": "*.tar.gz\n*.whl"}}
    with pytest.raises(Failure, match=r"no file matches \*\.whl"):
        Rehearsal(ROOT, tmp_path).run_job("job", {"steps": [{"run": "touch a.tar.gz"}, upload]})


def test_an_unknown_action_is_a_failure(tmp_path):
    with pytest.raises(Failure, match="someone/publish cannot run here"):
        Rehearsal(ROOT, tmp_path).run_job("job", {"steps": [{"uses": "someone/publish@v1"}]})
