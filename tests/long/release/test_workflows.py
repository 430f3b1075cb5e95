"""The workflows pin their runners, and a dry run gives a job the same inputs as GitHub."""

import pytest

from tests.long.release.tools import ROOT, ReleaseCheckError, run
from tests.long.release.workflow_dry_run import WorkflowDryRun, jobs_of

NEEDS_HISTORY = {"run": 'git rev-parse --verify "$GITHUB_REF_NAME^"'}


@pytest.fixture
def dry_run(tmp_path):
    repository = tmp_path / "repository"
    run("git", "init", repository)
    author = ("-c", "user.name=Ann", "-c", "user.email=ann@example.org")
    for message in ("first", "second"):
        run("git", *author, "commit", "--allow-empty", "--message", message, cwd=repository)
    return WorkflowDryRun(repository, tmp_path)


@pytest.mark.parametrize("workflow", sorted(ROOT.glob(".github/workflows/*.yml")), ids=lambda path: path.stem)
def test_the_runners_are_pinned(workflow):
    assert "-latest" not in workflow.read_text()


@pytest.mark.optional  # needs git
def test_dry_run_checkout_is_shallow_by_default(dry_run):
    with pytest.raises(ReleaseCheckError, match="git rev-parse"):
        dry_run.run_job("job", {"steps": [{"uses": "actions/checkout@v6"}, NEEDS_HISTORY]})


@pytest.mark.optional  # needs git
def test_the_sdist_is_built_from_a_full_clone(dry_run):
    checkout = jobs_of("wheels")["sdist"]["steps"][0]
    workspace = dry_run.run_job("job", {"steps": [checkout, NEEDS_HISTORY]})
    assert run("git", "log", "--format=%s", cwd=workspace).split() == ["second", "first"]


def test_dry_run_fails_if_an_artifact_file_is_missing(tmp_path):
    upload = {"uses": "actions/upload-artifact@v6", "with": {"name": "dist", "path": "*.tar.gz\n*.whl"}}
    with pytest.raises(ReleaseCheckError, match=r"no file matches \*\.whl"):
        WorkflowDryRun(ROOT, tmp_path).run_job("job", {"steps": [{"run": "touch a.tar.gz"}, upload]})


def test_dry_run_fails_on_an_unknown_action(tmp_path):
    with pytest.raises(ReleaseCheckError, match="someone/publish cannot run here"):
        WorkflowDryRun(ROOT, tmp_path).run_job("job", {"steps": [{"uses": "someone/publish@v1"}]})
