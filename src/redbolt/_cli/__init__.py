"""The command ``redbolt``. Needs the extra ``cli``."""

from __future__ import annotations

import io
import sys

from redbolt._base.extras import missing_extra

__all__ = ["main"]


def main() -> None:
    """Run the command with the arguments of this process."""
    try:
        from redbolt._cli.commands import cli
    except ModuleNotFoundError as error:
        if error.name != "click":
            raise
        sys.exit(str(missing_extra("redbolt: the command", "click")))
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")  # not every encoding has all names
    try:
        cli(prog_name="redbolt", windows_expand_args=False)  # a pattern is for locks, not for files
    except NotImplementedError as error:
        sys.exit(f"redbolt: {error}")
