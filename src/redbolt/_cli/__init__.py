"""The ``redbolt`` command. Requires the ``cli`` extra."""

from __future__ import annotations

import io
import sys

from redbolt._base.extras import missing_extra
from redbolt._base.versions import outdated_reason

__all__ = ["main"]


def main() -> None:
    """Run the command with the arguments of this process."""
    if reason := outdated_reason("click"):
        sys.exit(reason)
    try:
        from redbolt._cli.commands import cli
    except ModuleNotFoundError as error:
        if error.name != "click":
            raise
        sys.exit(str(missing_extra("redbolt: the command", "click")))
    if isinstance(sys.stdout, io.TextIOWrapper):
        # The output encoding may not be able to represent every lock name.
        sys.stdout.reconfigure(errors="backslashreplace")
    try:
        cli(prog_name="redbolt", windows_expand_args=False)  # patterns match lock names, not files
    except NotImplementedError as error:
        sys.exit(f"redbolt: {error}")
