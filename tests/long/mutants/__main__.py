"""Apply each mutant to a copy of the repository. A test that `make test` runs must fail on each engine."""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.long.mutants.catalogue import MUTANTS, Mutant
from tests.long.mutants.outcome import Outcome, run_pytest
from tests.long.mutants.workspace import SWITCH_VARIABLE, build, copy_repository, mutated

CONCURRENCY = 4  # mutants that run in parallel; failing tests spend most of their time waiting


def run_mutant(built_copy: Path, mutant: Mutant) -> Outcome:
    """Run the mutant's tests. The failed cases must fail again in reverse order, so that neither a flaky test
    nor state left by an earlier failure counts as a kill.
    """
    switch = {SWITCH_VARIABLE: str(MUTANTS.index(mutant))}
    with mutated(built_copy, mutant) as copy:
        first = run_pytest(copy, "--quick", *mutant.tests, **switch)
        return first if first.why_not_killed() else run_pytest(copy, *reversed(first.failures), **switch)


def check(built_copy: Path, mutant: Mutant, verbose: bool) -> bool:
    """Run one mutant and print the result. Returns whether it was killed."""
    started = time.monotonic()
    outcome = run_mutant(built_copy, mutant)
    why_not_killed = outcome.why_not_killed()
    verdict = f"FAILED, {why_not_killed}" if why_not_killed else "killed"
    heading = f"{mutant.name}: {verdict} ({time.monotonic() - started:.0f} s)\n"
    details = "".join(f"    {case}: {message}\n" for case, message in outcome.failures.items())
    print(heading + (outcome.output if verbose else details), end="", flush=True)
    return why_not_killed is None


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.long.mutants", description=__doc__)
    parser.add_argument("only", nargs="*", help="words of the names of the mutants to run; default: all")
    parser.add_argument("-v", "--verbose", action="store_true", help="show the output of pytest")
    args = parser.parse_args()
    chosen = [mutant for mutant in MUTANTS if not args.only or any(word in mutant.name for word in args.only)]
    if not chosen:
        parser.error("no mutant has such a name; see tests/long/mutants/catalogue.py")
    with tempfile.TemporaryDirectory(prefix="redbolt-mutants-") as folder:
        copy = Path(folder)
        copy_repository(copy)
        build(copy)
        unchanged = run_pytest(copy, "--quick", *sorted({test for mutant in chosen for test in mutant.tests}))
        if unchanged.status:
            raise SystemExit(f"the tests do not pass without a mutant:\n{unchanged.output}")
        print(f"without a mutant: {unchanged.output.splitlines()[-1]}", flush=True)
        with ThreadPoolExecutor(CONCURRENCY) as pool:
            killed = sum(pool.map(lambda mutant: check(copy, mutant, args.verbose), chosen))
    print(f"{killed} of {len(chosen)} mutants were killed on both engines")
    return 0 if killed == len(chosen) else 1


if __name__ == "__main__":
    sys.exit(main())
