"""Starts programs under valgrind's tool callgrind, and reads what it has counted."""

from __future__ import annotations

import re
import shutil
import statistics
import subprocess
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from bench.harness.environments import Unavailable

INSTALL_HINT = "`apt-get install valgrind` (Debian, Ubuntu) or `dnf install valgrind valgrind-devel` (Fedora)"


def require_valgrind() -> None:
    """Raise `Unavailable` unless valgrind is installed."""
    if shutil.which("valgrind") is None:
        raise Unavailable(f"counting instructions needs valgrind, which is not on PATH: {INSTALL_HINT}")


def command(dump_prefix: Path, *options: str) -> list[str]:
    """Return the command-line prefix that runs a program under callgrind. See `dump` for the file names."""
    plain_text = ["--compress-strings=no", "--compress-pos=no"]
    output = f"--callgrind-out-file={dump_prefix}"
    return ["valgrind", "--quiet", "--tool=callgrind", "--vgdb=no", *plain_text, output, *options]


def dump(dump_prefix: Path, number: int) -> Path:
    """Return the path of a program's n-th dump, counting from 1."""
    return Path(f"{dump_prefix}.{number}")


def build_control_library(folder: Path) -> Path:
    """Compile switch.c, and return the library."""
    if shutil.which("cc") is None:
        raise Unavailable("counting instructions needs a C compiler, and `cc` is not on PATH")

    library = folder / "switch.so"
    compiler = ["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("switch.c")]
    done = subprocess.run(compiler, capture_output=True, text=True, check=False)
    if done.returncode:
        raise Unavailable(f"cannot compile with valgrind's headers; try {INSTALL_HINT}\n{done.stderr}")
    return library


@dataclass(frozen=True)
class Batch:
    """A batch of calls from one row, and the callgrind dump with their instruction counts."""

    calls: int
    dump: Path

    def instructions_per_call(self) -> float:
        summary = re.search(rb"^summary: (\d+)", self.dump.read_bytes(), re.MULTILINE)
        if summary is None or int(summary[1]) == 0:
            raise Unavailable(f"callgrind counted no instructions in {self.dump.name}")
        return int(summary[1]) / self.calls


def instructions_per_call(batches: list[Batch], *, contended: bool) -> int:
    """Return the instructions per call in the cheapest batch, since a timer that fires can only add work.

    With contention the count varies in both directions, so the median batch is used instead.
    """
    choose = statistics.median if contended else min
    return round(choose(batch.instructions_per_call() for batch in batches))


def instructions_by_function(batches: list[Batch]) -> tuple[Counter[str], Counter[str]]:
    """Return each C function's own instruction count and that of its callees, summed over all batches."""
    own: Counter[str] = Counter()
    called: Counter[str] = Counter()
    for batch in batches:
        function = ""
        costs = own
        for line in batch.dump.read_text(errors="replace").splitlines():
            if line.startswith("fn="):
                function = line.removeprefix("fn=")
            elif line.startswith("calls="):  # the next line is the cost of these calls
                costs = called
            elif line[:1].isdigit():
                _position, *instructions = line.split()
                costs[function] += sum(map(int, instructions))
                costs = own
    return own, called
