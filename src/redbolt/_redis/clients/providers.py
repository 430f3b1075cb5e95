"""Uses a client's streaming credential provider without breaking the client's own token renewal.

A streaming provider stores a single callback, which belongs to the last client created with it. The first
request for credentials starts the renewal: in a thread for ``get_credentials``, or in the event loop for
``get_credentials_async``. The callback of an asyncio client works only in that client's event loop.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Iterable, Mapping
from typing import Any, Final

from redis.exceptions import AuthenticationError

from redbolt._base.log import warn_once
from redbolt._redis.clients.discovery import ConnectionSettings

__all__ = ["record_event_loop", "with_wrapped_provider"]

_FETCH_TIMEOUT: Final = 10.0  # the timeout for fetching the first credentials in the event loop, in seconds


class _ProviderWrapper:
    """Wraps a provider and hides its streaming interface, so that no client registers a callback with it."""

    def __init__(self, provider: Any, for_asyncio: bool) -> None:
        self._provider = provider
        self._needs_event_loop = for_asyncio
        self.loop: weakref.ref[asyncio.AbstractEventLoop] | None = None

    def __reduce__(self) -> tuple[object, ...]:
        return _borrow, (self._provider, self._needs_event_loop)

    def get_credentials(self) -> Any:
        """Fetch the credentials, blocking the calling thread.

        Only the first request runs in the event loop, because lock renewals must be able to connect while the
        loop is busy.
        """
        if not self._needs_event_loop or self._provider.is_streaming():
            return self._provider.get_credentials()
        loop = None if self.loop is None else self.loop()
        if loop is None or loop.is_closed():
            warn_once(
                "a blocking lock has started the credential provider of an asyncio client in a thread, where"
                " it cannot renew the tokens of that client: await client.ping() first, or give the lock a"
                " blocking client"
            )
            return self._provider.get_credentials()
        request = asyncio.run_coroutine_threadsafe(self._provider.get_credentials_async(), loop)
        try:
            credentials = request.result(_FETCH_TIMEOUT)
        except TimeoutError:
            if request.done():  # the provider itself raised TimeoutError
                raise
            raise AuthenticationError(
                f"the credential provider has not answered in {_FETCH_TIMEOUT:g} s"
            ) from None
        self._needs_event_loop = False
        return credentials


# Each provider has one wrapper, so that its locks have equal nodes. The wrapper keeps the provider alive, so
# the provider's id cannot be reused.
_wrappers: Final = weakref.WeakValueDictionary[tuple[int, bool], _ProviderWrapper]()


def _borrow(provider: Any, for_asyncio: bool) -> _ProviderWrapper:
    return _wrappers.setdefault((id(provider), for_asyncio), _ProviderWrapper(provider, for_asyncio))


def with_wrapped_provider(settings: Mapping[str, Any], for_asyncio: bool) -> Mapping[str, Any]:
    """Return a client's settings, with any streaming credential provider wrapped in `_ProviderWrapper`."""
    provider = settings.get("credential_provider")
    if not hasattr(provider, "is_streaming"):
        return settings
    for_asyncio = for_asyncio and hasattr(provider, "get_credentials_async")
    return {**settings, "credential_provider": _borrow(provider, for_asyncio)}


def record_event_loop(nodes: Iterable[ConnectionSettings]) -> None:
    """Record the running event loop in the credential providers of these nodes and their sentinels."""
    for node in nodes:
        for _, value in (*getattr(node.dialer, "arguments", ()), *getattr(node.discovery, "options", ())):
            if isinstance(value, _ProviderWrapper):
                value.loop = weakref.ref(asyncio.get_running_loop())
