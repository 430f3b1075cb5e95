"""Locks over TLS in a Python whose ssl module does not export OpenSSL's symbols, like uv's builds."""

import _ssl
import ctypes

import redbolt
from redbolt._redis.clients import tls_library
from redbolt._redis.engine.choice import load
from tests.support.programs import main


def lock_once(url: str, libraries: list[str] | None, built_in: bool, loaded: list[str]) -> list[str]:
    """Return the engine and the outcome.

    Args:
        url: the server.
        libraries: the OpenSSL libraries to try instead of the system's.
        built_in: whether ``_ssl`` is part of the program, or else a library without OpenSSL.
        loaded: libraries whose functions the whole process sees, as is the default on macOS.
    """
    if built_in:
        vars(_ssl).pop("__file__", None)
    else:
        _ssl.__file__ = load("native").__file__
    for library in loaded:
        ctypes.CDLL(library, ctypes.RTLD_GLOBAL)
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
