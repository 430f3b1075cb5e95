"""Helpers for the tests of loop connections."""

from __future__ import annotations

from contextlib import ExitStack

from tests.support.requests import KEY, TOKEN, by_command
from tests.support.resp import error
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import (
    Argv,
)

OOM = error("OOM no room")
WRONG_TYPE = error("WRONGTYPE Operation against a key holding the wrong kind of value")


def is_delete(argv: Argv, key: bytes = KEY, token: bytes = TOKEN) -> bool:
    """Whether this is a complete, token-checked delete that needs no fallback."""
    return argv[0] == b"EVAL" and b"get" in argv[1] and argv[2:] == (b"1", key, token)


def nodes_with_set_replies(stack: ExitStack, replies: list[bytes | None]) -> list[ScriptedNode]:
    return [
        stack.enter_context(ScriptedNode(answer=by_command(SET=reply, EVAL=b":1\r\n"))) for reply in replies
    ]


OWNER, CHANNEL, TTL_MS = b"uuid:1", b"channel", b"5000"
