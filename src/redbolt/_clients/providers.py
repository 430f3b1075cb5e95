"""Asks a client's streaming credential provider without disturbing the renewal of the client's own tokens.

Such a provider keeps one callback, that of the last client that was created with it. Its first request starts
the renewal: in a thread for ``get_credentials``, in the event loop for ``get_credentials_async``. The
callback of an asyncio client works only in its loop.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Mapping
from typing import Any, Final

from redis.exceptions import AuthenticationError

from redbolt._clients.discovery import Login

__all__ = ["needs_loop", "with_borrowed_provider"]

_LIMIT: Final = 10.0  # seconds for the event loop to get the first credentials
_NO_LOOP: Final = (
    "the credential provider of an asyncio client has to start in its event loop: await client.ping() first,"
    " or create the lock in a coroutine"
)


class _Borrowed:
    """A provider that only answers requests, so that no client registers a callback with it."""

    def __init__(self, provider: Any, for_asyncio: bool) -> None:
        self._provider = provider
        self._is_for_loop = for_asyncio
        self._loop: weakref.ref[asyncio.AbstractEventLoop] | None = None

    def __reduce__(self) -> tuple[object, ...]:
        return _borrow, (self._provider, self._is_for_loop)

    @property
    def needs_loop(self) -> bool:
        """Whether the next request would start the renewal for an asyncio client."""
        return self._is_for_loop and not self._provider.is_streaming()

    def note_loop(self) -> None:
        """Take the running event loop, if there is one, for that of the client."""
        if (loop := asyncio._get_running_loop()) is not None:
            self._loop = weakref.ref(loop)

    def get_credentials(self) -> Any:
        """Blocks. Only the first request goes to the loop: renewals must connect while that is busy."""
        if not self.needs_loop:
            return self._provider.get_credentials()
        loop = None if self._loop is None else self._loop()
        if loop is None or not loop.is_running():
            raise AuthenticationError(_NO_LOOP)
        request = asyncio.run_coroutine_threadsafe(self._provider.get_credentials_async(), loop)
        try:
            credentials = request.result(_LIMIT)
        except TimeoutError:
            if request.done():  # the provider's own error
                raise
            raise AuthenticationError(_NO_LOOP) from None
        self._is_for_loop = False
        return credentials


# One for each provider, so that its locks have equal nodes. It keeps the provider alive, and so the id.
_borrowed: Final = weakref.WeakValueDictionary[tuple[int, bool], _Borrowed]()


def _borrow(provider: Any, for_asyncio: bool) -> _Borrowed:
    borrowed = _borrowed.setdefault((id(provider), for_asyncio), _Borrowed(provider, for_asyncio))
    borrowed.note_loop()
    return borrowed


def with_borrowed_provider(settings: Mapping[str, Any], for_asyncio: bool) -> Mapping[str, Any]:
    """The settings of a client, with a stand-in for its credential provider if that is a streaming one."""
    provider = settings.get("credential_provider")
    if not hasattr(provider, "is_streaming"):  # redis-py has a class for them only since 5.3
        return settings
    for_asyncio = for_asyncio and hasattr(provider, "get_credentials_async")
    return {**settings, "credential_provider": _borrow(provider, for_asyncio)}


def needs_loop(node: Login) -> bool:
    """Whether a provider of this node, or of its sentinels, has yet to start in an event loop."""
    settings = (*getattr(node.dialer, "arguments", ()), *getattr(node.discovery, "options", ()))
    return any(isinstance(value, _Borrowed) and value.needs_loop for _, value in settings)
