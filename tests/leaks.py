"""Check that the core frees the memory that it allocates. Run it with the library of `make sanitize`.

LeakSanitizer also reports memory of Python's own threads that still run at exit, so only memory that the core
allocated counts.
"""

from __future__ import annotations

import re
import subprocess
import sys

__all__ = ["core_leaks"]

_BLOCK = re.compile(r"^(?:Direct|Indirect) leak of .*?(?=^\s*$)", re.MULTILINE | re.DOTALL)


def core_leaks(report: str) -> list[str]:
    """The leaks in a report whose memory was allocated by the core or by hiredis."""
    return [block for block in _BLOCK.findall(report) if re.search(r"#1 .*(?:_core|hiredis)", block)]


def main() -> int:
    argv = [sys.executable, "-m", "tests.support.programs.leaks", '["everything", {}]']
    done = subprocess.run(argv, capture_output=True, text=True, check=False)
    found = core_leaks(done.stderr)
    if re.search(
        r"Traceback|ERROR: AddressSanitizer|runtime error", done.stderr
    ):  # the program did not finish
        print(done.stderr)
        return 1
    print("\n".join(found) or "no leak")
    return int(bool(found))


if __name__ == "__main__":
    sys.exit(main())
