"""Puts classes of ours in the place of redis-py's and valkey-py's locks, in every process of a suite.

Python imports this module when it starts. `REDBOLT_PEER_CLASS` names the module whose locks are to be used,
and for each lock that is made `REDBOLT_PEER_COUNTS` gets a line that says whose it is.
"""

from __future__ import annotations

import os
import sys
from functools import wraps
from importlib import import_module
from typing import Any

OURS = {
    "redbolt.compat.redis_py": ("redbolt.compat.redis_py.Lock", "redbolt.compat.redis_py.AsyncLock"),
    "redbolt": ("redbolt.Lock", "redbolt.asyncio.Lock"),
}
ORIGINALS = ("redis.lock", "redis.asyncio.lock", "valkey.lock", "valkey.asyncio.lock")


def _count(whose: str) -> None:
    """Write a line; one write for each, since several processes share the file."""
    descriptor = os.open(os.environ["REDBOLT_PEER_COUNTS"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(descriptor, f"{whose}\n".encode())
    os.close(descriptor)


def _count_made(kind: Any, whose: str) -> None:
    """Count what is made of a class from now on."""
    init = kind.__init__

    @wraps(init)
    def counted(self: Any, *arguments: Any, **options: Any) -> None:
        _count(whose)
        init(self, *arguments, **options)

    kind.__init__ = counted


def _find(path: str) -> Any:
    module, _, name = path.rpartition(".")
    return getattr(import_module(module), name)


def substitute() -> None:
    """Put our classes in the place of theirs, wherever that has been imported by now. The modules that define
    the originals keep them: redbolt finds them there.
    """
    for name, module in list(sys.modules.items()):
        if not name.startswith("redbolt.") and name not in ORIGINALS:
            for attribute, value in list(vars(module).items()):
                for original, ours in replacements:
                    if value is original:
                        setattr(module, attribute, ours)


replacements: list[tuple[Any, Any]] = []


def _install() -> None:
    """Call `redbolt.compat.install`, and count who sends each attempt."""
    methods = import_module("redbolt.compat.redis_py._methods").Replacements
    sender_for = methods._sender_for

    def counted(self: Any, lock: Any, method: str, arguments: Any) -> Any:
        sender = sender_for(self, lock, method, arguments)
        if method == "do_acquire":
            _count("theirs" if isinstance(sender, str) else "ours")
        return sender

    methods._sender_for = counted
    _find("redbolt.compat.install")()


if os.environ.get("REDBOLT_PEER_CLASS") == "install()":
    _install()
elif "REDBOLT_PEER_CLASS" in os.environ:
    for path in ORIGINALS:
        pair = _find(f"{path}.Lock"), _find(OURS[os.environ["REDBOLT_PEER_CLASS"]]["asyncio" in path])
        replacements.append(pair)
    for classes, whose in zip(zip(*replacements, strict=True), ("theirs", "ours"), strict=True):
        for kind in set(classes):
            _count_made(kind, whose)
    substitute()
