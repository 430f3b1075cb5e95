"""Run jobs of a GitHub workflow on this machine, as if the tag of this version had been pushed."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import yaml

import redbolt
from tests.long.release.tools import ROOT, ReleaseCheckError, run

TAG = f"v{redbolt.__version__}"
NOT_INHERITED = ("MAKEFLAGS", "MAKELEVEL", "PYTHON", "PYTHONPATH", "VENV", "VIRTUAL_ENV")


def jobs_of(workflow: str) -> dict[str, dict]:
    return yaml.safe_load((ROOT / ".github" / "workflows" / f"{workflow}.yml").read_text())["jobs"]


class WorkflowDryRun:
    """One run of a workflow in ``folder``. The ``overrides`` replace environment variables of its steps."""

    def __init__(self, repository: Path, folder: Path, **overrides: str) -> None:
        self.repository = repository
        self.folder = folder
        self.artifacts = folder / "artifacts"
        self.overrides = overrides

    def run_job(self, name: str, job: dict) -> Path:
        """Run all steps, whatever their conditions, in a new workspace. Returns the workspace."""
        workspace = self.folder / name / "workspace"
        workspace.mkdir(parents=True)
        for step in job["steps"]:
            action = step.get("uses", "").partition("@")[0]
            print(f"== {name}: {action or step['run']}", flush=True)
            if action:
                self._emulate_action(action, step.get("with", {}), workspace)
            else:
                self._run_script(step["run"], job.get("env", {}) | step.get("env", {}), workspace)
        return workspace

    def _run_script(self, script: str, variables: dict[str, str], workspace: Path) -> None:
        env = {name: value for name, value in os.environ.items() if name not in NOT_INHERITED}
        env["PATH"] = f"{workspace.parent / 'python' / 'bin'}{os.pathsep}{env['PATH']}"
        env["GITHUB_REF_NAME"] = TAG
        env |= variables | self.overrides
        if status := subprocess.call(["bash", "-e", "-c", script], cwd=workspace, env=env):
            raise ReleaseCheckError(f"this step ended with status {status}: {script}")

    def _emulate_action(self, action: str, inputs: dict, workspace: Path) -> None:
        match action:
            case "actions/checkout":
                self._check_out(inputs.get("fetch-depth", 1), workspace)
            case "actions/setup-python":
                run(sys.executable, "-m", "venv", workspace.parent / "python")
            case "actions/upload-artifact":
                self._upload(inputs["name"], inputs["path"].split(), workspace)
            case "actions/download-artifact":
                shutil.copytree(self.artifacts / inputs["name"], workspace / inputs["path"])
            case _:
                raise ReleaseCheckError(f"{action} cannot run here: add an imitation of it to {__file__}")

    def _check_out(self, depth: int, workspace: Path) -> None:
        limit = [f"--depth={depth}"] if depth else []
        source = self.repository.as_uri()
        run("git", "init", cwd=workspace)
        run("git", "fetch", "--no-tags", *limit, source, f"HEAD:refs/tags/{TAG}", cwd=workspace)
        run("git", "checkout", TAG, cwd=workspace)

    def _upload(self, name: str, patterns: list[str], workspace: Path) -> None:
        artifact = self.artifacts / name
        artifact.mkdir(parents=True)
        for pattern in patterns:
            files = list(workspace.glob(pattern))
            if not files:
                raise ReleaseCheckError(f"no file matches {pattern}, which the artifact {name} needs")
            for file in files:
                shutil.copy(file, artifact)
