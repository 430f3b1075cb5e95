"""Locks over TLS in a Python whose ssl module does not lead to OpenSSL's functions, like those of uv."""

import _ssl

import redbolt
from redbolt._clients import tls_library
from redbolt._engine.choice import load
from tests.support.programs import main


def lock_once(url: str, libraries: list[str] | None) -> list[str]:
    """Return the engine and the outcome. ``libraries`` replace those of the system."""
    _ssl.__file__ = load("native").__file__  # a library without OpenSSL
    if libraries is not None:
        tls_library._SYSTEM_LIBRARIES = libraries
    lock = redbolt.Lock(url, "name", node_timeout=10)
    try:
        with lock:
            outcome = "held"
    except redbolt.SetupError as error:
        outcome = str(error)
    return [str(redbolt.engine(lock)), outcome]


if __name__ == "__main__":
    main(globals())
