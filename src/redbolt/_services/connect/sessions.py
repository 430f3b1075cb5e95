"""The base class of the objects that `connect` returns for ZooKeeper and SQL databases."""

from collections.abc import Callable, Container, Iterable, Mapping
from typing import Any, ClassVar, Unpack, cast

from redbolt._base.arguments import Seconds
from redbolt._base.assignments import OptionGuardMixin
from redbolt._base.signatures import lists_options, options_of
from redbolt._locks.keywords import SessionMemberKeywords
from redbolt._locks.redis.profile.options import merge_lock_options, multi_lock_wait_options
from redbolt._locks.sessions.base import SessionBase
from redbolt._services.connect.decorators import WithDecorators, distinct_names, leader_method
from redbolt._services.jobs.election import leader

__all__ = ["SessionServers"]

_REDIS_ONLY_METHODS = frozenset(
    [
        "red_lock",
        "reentrant_red_lock",
        "fenced_lock",
        "fair_lock",
        "read_write_lock",
        "semaphore",
        "plain_semaphore",
        "count_down_latch",
    ]
)


class SessionServers[Multi](OptionGuardMixin, WithDecorators):
    """Creates locks on the same servers. ``_types`` maps type names to lock classes."""

    _types: ClassVar[dict[str, Any]]
    _supported_types_hint: ClassVar[str]

    leader = leader_method(leader)

    def __init__(self, url: Any, options: Mapping[str, Any]) -> None:
        super().__init__((url,), options)

    def _is_set_up(self) -> bool:
        return True

    def _guarded_names(self) -> Container[str]:
        return options_of(self._types["Lock"])

    def __getstate__(self) -> dict[str, Any]:
        return {"_url": self._nodes[0], "_options": self._options}

    def __setstate__(self, state: dict[str, Any]) -> None:
        SessionServers.__init__(self, state["_url"], state["_options"])

    def __repr__(self) -> str:
        return f"<Servers {self._types['Lock'](self._nodes[0], 'name')._hosts}>"

    def _make(
        self, type_name: str, timeout: Seconds | None, options: Mapping[str, Any], *arguments: Any
    ) -> Any:
        options = merge_lock_options(self._options, timeout, options)
        return self._types[type_name](self._nodes[0], *arguments, **options)

    @lists_options(SessionBase)
    def multi_lock(
        self,
        *names: str | bytes | Iterable[str | bytes],
        timeout: Seconds | None = None,
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
        **options: Unpack[SessionMemberKeywords],
    ) -> Multi:
        """Return a `MultiLock` with one `Lock` for each name."""
        locks = [self._make("Lock", timeout, options, name) for name in distinct_names(names)]
        waiting = multi_lock_wait_options(self._options, blocking, blocking_timeout)
        return cast(Multi, self._types["MultiLock"](*locks, **waiting))

    def __getattr__(self, name: str) -> Callable[..., Any]:
        if name in _REDIS_ONLY_METHODS:
            raise TypeError(
                f"{name} is for Redis and Valkey; {self._supported_types_hint}."
                " Those locks all provide fencing tokens"
            )
        raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
