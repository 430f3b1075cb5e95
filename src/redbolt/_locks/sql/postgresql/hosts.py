"""Connects with multi-host settings, where some of the servers may be unresponsive."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from concurrent.futures import FIRST_COMPLETED, Future, wait
from functools import partial
from typing import Any, Final

import psycopg

from redbolt._locks.sql.call_thread import call_in_thread, dispose_later
from redbolt._locks.sql.dialect import Settings

__all__ = ["connect_to_primary", "is_multi_host_primary_only", "remember_host", "with_last_good_host_first"]

_HOST_LIST_OPTIONS: Final = "host", "hostaddr", "port"
_STAGGER_DELAY: Final = 0.25  # seconds until the next server is tried in parallel
_last_good_hosts: dict[tuple[str, ...], tuple[str, str]] = {}


def is_multi_host_primary_only(settings: Mapping[str, Any]) -> bool:
    """Return whether the settings list several servers and accept only the primary.

    If so, the servers can be tried in any order.
    """
    return settings.get("target_session_attrs") in ("read-write", "primary") and len(_servers(settings)) > 1


def _host_lists(settings: Mapping[str, Any]) -> tuple[str, ...]:
    return tuple(str(settings.get(name) or "") for name in _HOST_LIST_OPTIONS)


def _servers(settings: Mapping[str, Any]) -> list[Settings]:
    """Return each server's address, starting with the server that last worked.

    Return an empty list if the host and port lists differ in length.
    """
    lists = {
        name: text.split(",")
        for name, text in zip(_HOST_LIST_OPTIONS, _host_lists(settings), strict=True)
        if text
    }
    count = max(map(len, lists.values()), default=0)
    if len(lists.get("port", ())) == 1:
        lists["port"] *= count
    if any(len(values) != count for values in lists.values()):
        return []

    servers = [dict(zip(lists, values, strict=True)) for values in zip(*lists.values(), strict=True)]
    last_good = _last_good_hosts.get(_host_lists(settings))
    return sorted(
        servers,
        key=lambda server: (
            (server.get("host") or server.get("hostaddr"), server.get("port") or "5432") != last_good
        ),
    )


def with_last_good_host_first(settings: Mapping[str, Any]) -> Settings:
    """Return the settings, reordered so that the server that last worked comes first."""
    if not is_multi_host_primary_only(settings):
        return dict(settings)
    servers = _servers(settings)
    return {**settings, **{name: ",".join(server[name] for server in servers) for name in servers[0]}}


def remember_host(settings: Mapping[str, Any], opened: Any) -> None:
    """Remember which server a successful connection reached."""
    if is_multi_host_primary_only(settings):
        _last_good_hosts[_host_lists(settings)] = opened.info.host, str(opened.info.port)


def connect_to_primary(
    settings: Mapping[str, Any], connect: Callable[..., psycopg.Connection]
) -> psycopg.Connection:
    """Try the servers in parallel with staggered starts, and return the first connection that succeeds."""
    untried = _servers(settings)
    running: set[Future[psycopg.Connection]] = set()
    errors: list[BaseException] = []
    try:
        while untried or running:
            if untried:
                running.add(call_in_thread(partial(connect, **{**settings, **untried.pop(0)})))
            for attempt in wait(running, _STAGGER_DELAY if untried else None, FIRST_COMPLETED).done:
                running.remove(attempt)
                if (error := attempt.exception()) is None:
                    remember_host(settings, attempt.result())
                    return attempt.result()
                errors.append(error)
    finally:
        for attempt in running:
            dispose_later(attempt, lambda opened: opened.close())

    if others := [error for error in errors if not isinstance(error, psycopg.OperationalError)]:
        raise others[0]
    raise psycopg.OperationalError("\n".join(map(str, errors)))
