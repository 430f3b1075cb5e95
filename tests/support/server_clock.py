"""A proxy that makes Lua scripts read a clock that the test controls."""

from __future__ import annotations

from .clients import HasAddress
from .script_editor import ScriptEditor

__all__ = ["ServerClock"]

_READ_CLOCK = b"local test_clock = {table.remove(ARGV), table.remove(ARGV)}\n"


class ServerClock(ScriptEditor):
    """Makes forwarded scripts read ``ms`` instead of ``TIME``. Keys still expire by the real clock.

    Attributes:
        ms: the time, in milliseconds since 1970.
    """

    def __init__(self, target: HasAddress) -> None:
        self.ms = 1_800_000_000_000
        super().__init__(target, rb"(redis\.)?p?call\('time'\)", b"test_clock", _READ_CLOCK)

    def _extra_arguments(self) -> tuple[int, ...]:
        seconds, milliseconds = divmod(self.ms, 1000)
        return 1000 * milliseconds, seconds
