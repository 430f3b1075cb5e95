"""Replaces the lock classes of redis-py and valkey-py with redbolt's, in every process of a suite.

Python imports this module when it starts. `REDBOLT_PEER_CLASS` names the module whose locks are used. For
each new lock, the file `REDBOLT_PEER_COUNTS` gets a line that says which library it is from.
"""

from __future__ import annotations

import os
import sys
from functools import wraps
from importlib import import_module
from typing import Any

REDBOLT_CLASSES = {
    "redbolt.compat.redis_py": ("redbolt.compat.redis_py.Lock", "redbolt.compat.redis_py.AsyncLock"),
    "redbolt": ("redbolt.Lock", "redbolt.asyncio.Lock"),
}
ORIGINAL_MODULES = ("redis.lock", "redis.asyncio.lock", "valkey.lock", "valkey.asyncio.lock")


def _count(label: str) -> None:
    """Append the label to the counts file in a single write, since several processes share the file."""
    descriptor = os.open(os.environ["REDBOLT_PEER_COUNTS"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(descriptor, f"{label}\n".encode())
    os.close(descriptor)


def _count_instances(cls: Any, label: str) -> None:
    """Count the instances of a class that are created from now on."""
    init = cls.__init__

    @wraps(init)
    def counted(self: Any, *arguments: Any, **options: Any) -> None:
        _count(label)
        init(self, *arguments, **options)

    cls.__init__ = counted


def _import_attribute(path: str) -> Any:
    module, _, name = path.rpartition(".")
    return getattr(import_module(module), name)


def substitute() -> None:
    """Replace the lock classes in all modules that have imported them so far. The modules that define the
    originals keep them, because redbolt looks them up there.
    """
    for name, module in list(sys.modules.items()):
        if not name.startswith("redbolt.") and name not in ORIGINAL_MODULES:
            for attribute, value in list(vars(module).items()):
                for original, replacement in replacements:
                    if value is original:
                        setattr(module, attribute, replacement)


replacements: list[tuple[Any, Any]] = []


def _install() -> None:
    """Call `redbolt.compat.install`, and count the acquires that redbolt and the client library each send."""
    methods = import_module("redbolt.compat.redis_py._methods").Replacements
    sender_for = methods._sender_for

    def counted(self: Any, lock: Any, method: str, arguments: Any) -> Any:
        sender = sender_for(self, lock, method, arguments)
        if method == "do_acquire":
            _count("theirs" if isinstance(sender, str) else "ours")
        return sender

    methods._sender_for = counted
    _import_attribute("redbolt.compat.install")()


if os.environ.get("REDBOLT_PEER_CLASS") == "install()":
    _install()
elif "REDBOLT_PEER_CLASS" in os.environ:
    for path in ORIGINAL_MODULES:
        pair = (
            _import_attribute(f"{path}.Lock"),
            _import_attribute(REDBOLT_CLASSES[os.environ["REDBOLT_PEER_CLASS"]]["asyncio" in path]),
        )
        replacements.append(pair)
    for classes, label in zip(zip(*replacements, strict=True), ("theirs", "ours"), strict=True):
        for cls in set(classes):
            _count_instances(cls, label)
    substitute()
