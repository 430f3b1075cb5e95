"""Run the stages of the nightly tests, even after one fails, and summarise their failures."""

from __future__ import annotations

import argparse
import json
import os
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from tests.long.stages import STAGES, Stage

HEADINGS = {
    "safety": "Failures of safety, or of an unknown kind. Find the cause of each",
    "time": "Failures of time",
    "cost": "Rows of the meter that have risen",
    "time, once": "Failures of time that did not repeat",
}
HARMLESS_KIND = "time, once"


class Failure(NamedTuple):
    """A failed test case or stage. ``kind`` is a key of `HEADINGS`."""

    kind: str
    message: str
    command: str


class Result(NamedTuple):
    stage: Stage
    verdict: str
    seconds: float = 0.0
    failures: Sequence[Failure] = ()


def run_make(stage: Stage, log: Path, cases: Path) -> int:
    """Run make, and copy its output to the terminal and to the log. Returns its exit status."""
    environment = {
        **os.environ,
        "FAILURES": str(cases),
        "PYTHONUNBUFFERED": "1",
        "REDBOLT_REQUIRE_PEERS": "1",
    }
    environment.pop("MAKEFLAGS", None)  # the stages must not inherit the ARGS of `make test-long`
    environment.pop("ARGS", None)
    command = ["make", "--no-print-directory", *shlex.split(stage.arguments)]
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with log.open("wb") as file, subprocess.Popen(command, env=environment, bufsize=0, **pipes) as process:
        while output := process.stdout.read(65536):
            for copy in (file, sys.stdout.buffer):
                copy.write(output)
                copy.flush()
    return process.returncode


def failed_cases(stage: Stage, cases: Path) -> Iterator[Failure]:
    """Yield the failures that the test run has recorded in the file ``cases``."""
    for line in cases.read_text().splitlines():
        record = json.loads(line)
        case = shlex.quote(shlex.quote(record["case"]).replace("$", "$$"))  # quoted for two shells and make
        yield Failure(record["kind"], record["message"], f"make {stage.one_case.format(case)}")


def run(stage: Stage, folder: Path) -> Result:
    if stage.needs and shutil.which(stage.needs) is None:
        return Result(stage, f"skipped: {stage.needs} is not installed")

    log, cases = folder / f"{stage.name}.log", folder / f"{stage.name}.jsonl"
    cases.write_text("")
    started = time.monotonic()
    status = run_make(stage, log, cases)

    failures = list(failed_cases(stage, cases))
    if status and all(failure.kind == HARMLESS_KIND for failure in failures):
        failures.append(Failure(stage.kind, f"stage {stage.name}: see {log}", f"make {stage.arguments}"))
    return Result(stage, "FAILED" if status else "passed", time.monotonic() - started, failures)


def run_all(stages: Sequence[Stage], folder: Path) -> list[Result]:
    """Run one stage at a time, so that no stage can cause timeouts in another."""
    results: list[Result] = []
    for number, stage in enumerate(stages, 1):
        failed = sum(result.verdict == "FAILED" for result in results)
        print(
            f"\n==== stage {number} of {len(stages)}: {stage.name} ({failed} failed so far) ====", flush=True
        )
        results.append(run(stage, folder))
    return results


def summary(results: Sequence[Result]) -> Iterator[str]:
    for result in results:
        yield f"{result.stage.name:20}{result.seconds / 60:5.1f} min  {result.verdict}"

    failures = [failure for result in results for failure in result.failures]
    for kind, heading in HEADINGS.items():
        if matching := [failure for failure in failures if failure.kind == kind]:
            yield f"\n{heading}:"
            yield from (f"  {failure.message}\n    {failure.command}" for failure in matching)


def main(argv: Sequence[str] | None = None, stages: Sequence[Stage] = STAGES) -> int:
    names = [stage.name for stage in stages]
    parser = argparse.ArgumentParser(prog="make test-long ARGS=...", description=__doc__)
    parser.add_argument("only", nargs="*", metavar="STAGE", help=f"out of {', '.join(names)}; default: all")
    parser.add_argument("--list", action="store_true", help="print the names of the stages as JSON")
    args = parser.parse_args(argv)
    if unknown := [name for name in args.only if name not in names]:
        parser.error(f"there is no stage {unknown[0]}; choose from {', '.join(names)}")
    if args.list:
        print(json.dumps(names))
        return 0

    folder = Path("build", "long").resolve()
    folder.mkdir(parents=True, exist_ok=True)
    chosen = [stage for stage in stages if not args.only or stage.name in args.only]
    results = run_all(chosen, folder)

    text = "\n".join(summary(results))
    (folder / "summary.txt").write_text(text + "\n")
    print(f"\n==== summary ====\n{text}")
    return int(any(result.verdict == "FAILED" for result in results))


if __name__ == "__main__":
    sys.exit(main())
