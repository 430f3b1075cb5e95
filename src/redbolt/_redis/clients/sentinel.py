"""Finds primaries through Sentinel, given a Sentinel URL or a Sentinel-managed client.

The rules for lookups are in `redbolt._redis.clients.sentinel_state`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from queue import Empty
from typing import Any, Final, NamedTuple
from urllib.parse import urlencode

import redis
from redis.backoff import NoBackoff
from redis.exceptions import NoPermissionError, RedisError
from redis.retry import Retry

from redbolt._base import process
from redbolt._base.background import helper_queue, start_helper_thread
from redbolt._base.clock import now_ns
from redbolt._redis.clients.discovery import PLAIN_HANDSHAKE
from redbolt._redis.clients.host_lists import Address, format_addresses, placeholder_host, read_host_list
from redbolt._redis.clients.key_names import is_for_asyncio
from redbolt._redis.clients.providers import with_wrapped_provider
from redbolt._redis.clients.sentinel_state import ANSWER_TTL_NS, Answer, PrimaryState
from redbolt._redis.clients.tls_alerts import with_alert_reports
from redbolt._redis.clients.tls_files import tls_settings_fault, without_passphrase_prompt
from redbolt._redis.clients.tls_setup import with_guarded_setup
from redbolt._redis.clients.urls import option_names, read_url
from redbolt._redis.protocol.server_errors import client_error_text
from redbolt.errors import is_setup_fault

__all__ = [
    "Reply", "SentinelPrimary", "forget_primaries", "primary_of_pool", "read_address", "read_sentinel_url",
    "rival_primaries",
]  # fmt: skip

_DEFAULT_PORT: Final = 26379
_MAX_ERROR_LENGTH: Final = 200
_SENTINEL_TIMEOUT: Final = 0.5  # the default timeout for each sentinel, in seconds
_REPLY_GRACE_PERIOD: Final = 0.02  # seconds to wait for each further reply after a usable one
_MAJORITY_WAIT: Final = 0.25  # seconds for which a first lookup then waits for most sentinels
_LOOKUP_INTERVAL_NS: Final = 500_000_000  # so soon after a lookup or a change, a lookup does not ask again
# The URL options that other clients use for the service name.
_SERVICE_NAME_OPTIONS: Final = ("sentinelMasterId", "master_name", "service_name")
_MIN_SENTINELS_OPTION: Final = "min_other_sentinels"
# Not for our connections: a cache needs RESP3, and a client with a single connection connects at once.
_CLIENT_OPTIONS: Final = (_MIN_SENTINELS_OPTION, "cache", "cache_config", "single_connection_client")
_EXAMPLE_URL: Final = "sentinel://host1,host2,host3/name"
_FIXED_OPTIONS: Final[dict[str, Any]] = {
    "protocol": 2, "decode_responses": True, "encoding_errors": "replace", "health_check_interval": 0,
    "retry": Retry(NoBackoff(), 0),
}  # fmt: skip

_states: dict[SentinelPrimary, PrimaryState] = {}


def forget_primaries(keep: Container[object]) -> None:
    """Drop the state of all primaries that are not in ``keep``."""
    for primary in list(_states):
        if primary not in keep:
            _states.pop(primary, None)


def _after_fork() -> None:
    for state in _states.values():
        state.after_fork()


process.on_fork(_after_fork)


def read_address(connection: Any) -> Address | None:
    """Read the reply to GET-MASTER-ADDR-BY-NAME."""
    reply = connection.read_response()
    return (reply[0], int(reply[1])) if reply else None


class Reply(NamedTuple):
    """What one sentinel says of the primary."""

    answer: Answer
    is_up: bool  # the sentinel has not flagged that primary as down
    has_contact: bool  # it also reaches that primary; a dead address is not flagged at first
    run_id: str  # of that primary, if known


def rival_primaries(replies: list[Reply]) -> str:
    """List the primaries of the highest epoch, if they are several servers. A server can have two names."""
    epoch = max((each.answer.epoch for each in replies), default=0)
    addresses = {each.answer.address for each in replies if each.answer.epoch == epoch}
    run_ids = {each.answer.address: each.run_id for each in replies if each.run_id}
    servers = {run_ids.get(address, address) for address in addresses}
    return format_addresses(sorted(addresses)) if len(servers) > 1 else ""


@dataclass(frozen=True, slots=True)
class SentinelPrimary:
    """A primary, identified by its Sentinel service name; see `redbolt._redis.clients.discovery.Discovery`.

    Args:
        name: the service name.
        sentinels: the addresses of the sentinels.
        options: (name, value) pairs with extra redis-py arguments for connections to the sentinels, and
            ``min_other_sentinels``.
    """

    name: str
    sentinels: tuple[Address, ...]
    # The options are excluded from the hash, because a value may be an unhashable dict.
    options: tuple[tuple[str, Any], ...] = field(default=(), repr=False, hash=False)
    is_cluster = False

    @property
    def label(self) -> str:
        """The text that identifies this primary in error and log messages."""
        return f"{self.name} of {format_addresses(self.sentinels)}"

    @property
    def identity(self) -> tuple[str, int]:
        """A key that is equal for the same service name and the same sentinels."""
        return self.label, 0

    @property
    def vouched_ns(self) -> Sequence[int]:
        """A buffer of one time; see `PrimaryState.vouched_ns`."""
        return self.state.vouched_ns

    @property
    def state(self) -> PrimaryState:
        """What this process knows of the primary."""
        return _states.get(self) or _states.setdefault(self, PrimaryState(self.label, len(self.sentinels)))

    def connection(self, sentinel: Address, max_timeout: float = float("inf")) -> Any:
        """Return a redis-py connection to one sentinel. It connects on demand, and never retries."""
        given = {name: value for name, value in self.options if name not in _CLIENT_OPTIONS}
        options = {**PLAIN_HANDSHAKE, **without_passphrase_prompt(given), **_FIXED_OPTIONS}
        for name in "socket_timeout", "socket_connect_timeout":
            options[name] = min(options.get(name) or _SENTINEL_TIMEOUT, max_timeout)
        client = redis.Redis(host=sentinel[0], port=sentinel[1], **options)
        return with_guarded_setup(with_alert_reports(client.connection_pool.make_connection()))

    def find(self) -> Address:
        """Ask the sentinels, and return the address of the primary."""
        state = self.state
        cutoff_ns = max(now_ns() - _LOOKUP_INTERVAL_NS, 0)
        errors = [] if state.settled_ns > cutoff_ns else self._ask_all(state, cutoff_ns)
        if state.current is None:
            raise self.choose_error(errors)
        state.on_found()  # even after a failed lookup, since an engine may go on with its last address

        is_recent = now_ns() < state.asked_ns + ANSWER_TTL_NS
        if errors and not (is_recent and all(isinstance(error, RedisError) for error in errors)):
            raise self.choose_error(errors)
        return state.use()

    def _ask_all(self, state: PrimaryState, cutoff_ns: int) -> list[Exception]:
        """Ask all sentinels at once. Return their errors if none names a primary that is up."""
        began_ns = now_ns()
        results = helper_queue()
        for sentinel in self.sentinels:
            ask = partial(self._ask, sentinel, state, results.put)
            try:
                start_helper_thread(ask, "redbolt-discovery")
            except RuntimeError:  # the process can start no more threads
                ask()

        outcomes: list[Exception | None] = []  # None for a primary that is up
        # Seconds since there is a usable answer. They are counted, not measured, so that the replies get as
        # many turns in a busy process, where each wait takes much longer than its timeout.
        waited = 0.0
        while len(outcomes) < len(self.sentinels):
            try:
                outcomes.append(results.get(timeout=_REPLY_GRACE_PERIOD))
            except Empty:
                if (None in outcomes or state.settled_ns > cutoff_ns) and state.has_top_epoch():
                    waited += _REPLY_GRACE_PERIOD
                    has_majority = outcomes.count(None) > len(self.sentinels) // 2
                    spent = (now_ns() - began_ns) / 1e9  # the call's timeout runs by the clock
                    time_left = min(_MAJORITY_WAIT - waited, state.shortest_timeout / 4 - spent)
                    if state.is_informed or has_majority or time_left < _REPLY_GRACE_PERIOD:
                        break
        errors = [error for error in outcomes if error is not None]
        if len(errors) == len(self.sentinels):
            return errors
        state.settle()
        return []

    def _ask(self, sentinel: Address, state: PrimaryState, put: Callable[[Exception | None], None]) -> None:
        try:
            asked_ns = now_ns()
            reply = self.query_once(sentinel)
            state.report(reply.answer, reply.has_contact, self.sentinels.index(sentinel), asked_ns)
        except Exception as error:
            put(error)
        else:
            message = f"the sentinels report no primary of {self.name!r} that is up"
            put(None if reply.is_up else LookupError(message))

    def query_once(self, sentinel: Address) -> Reply:
        """Ask one sentinel on a new connection."""
        connection = self.connection(sentinel)
        try:
            return self.query(connection)
        finally:
            connection.disconnect()

    def query(self, connection: Any, may_get_address: bool = True) -> Reply:
        """Ask one sentinel for the primary.

        On the sentinel that leads a failover, SENTINEL MASTERS has the old address with the new epoch until
        all replicas follow the new primary. GET-MASTER-ADDR-BY-NAME has the new address at once.
        """
        commands: list[tuple[str, ...]] = [("SENTINEL", "MASTERS")]
        if may_get_address:
            commands.append(("SENTINEL", "GET-MASTER-ADDR-BY-NAME", self.name))
        try:
            connection.send_packed_command(connection.pack_commands(commands))
            replies = [dict(zip(each[::2], each[1::2], strict=True)) for each in connection.read_response()]
            named = None
            with suppress(NoPermissionError):  # the listener warns
                named = read_address(connection) if may_get_address else None
        except BaseException:
            connection.disconnect()  # a reply may be unread
            raise
        service = self._service({each["name"]: each for each in replies})
        listed = service["ip"], int(service["port"])
        address = named or listed
        is_down = not {"s_down", "o_down"}.isdisjoint(service["flags"].split(","))
        epoch = int(service.get("config-epoch", 0))  # Redis Enterprise's discovery service has none
        if address == listed and service.get("failover-state") == "reconf_slaves":
            epoch -= 1  # the failover has replaced this primary
        elif address == listed and "failover_in_progress" in service["flags"]:
            self.state.outgoing = address, now_ns() + ANSWER_TTL_NS
        has_contact = not is_down and "disconnected" not in service["flags"] and service.get("runid") != ""
        is_up, run_id = (not is_down, service.get("runid", "")) if address == listed else (True, "")
        return Reply(Answer(epoch, address), is_up, has_contact, run_id)

    def _service(self, services: Mapping[str, Mapping[str, str]]) -> Mapping[str, str]:
        """Return this primary's entry, unless the sentinel knows fewer peers than ``min_other_sentinels``."""
        if (service := services.get(self.name)) is None:
            names = ", ".join(map(repr, sorted(services))) or "none"
            raise LookupError(f"the sentinels know no primary with the name {self.name!r}; they know {names}")
        minimum = dict(self.options).get(_MIN_SENTINELS_OPTION)
        if minimum and int(service["num-other-sentinels"]) < minimum:
            raise LookupError(
                f"a sentinel of {self.name!r} knows {service['num-other-sentinels']} other sentinels, but"
                f" {_MIN_SENTINELS_OPTION} is {minimum}: start more sentinels, or lower that number"
            )
        return service

    def choose_error(self, errors: list[Exception], prefix: str = "no sentinel answers: ") -> Exception:
        """Choose the most useful error to raise when no sentinel has reported a primary.

        ``prefix`` precedes the text of an error from redis-py.
        """
        for error in errors:
            if fault := tls_settings_fault(dict(self.options), error):
                return LookupError(f"cannot connect to the sentinels: {fault}")
            if not isinstance(error, (RedisError, UnicodeError)):  # UnicodeError means an invalid host name
                return error
        cause = max(map(self._describe_error, errors), key=is_setup_fault)
        return LookupError(prefix + cause)

    def _describe_error(self, error: Exception) -> str:
        """Return the message for an error from a sentinel, with passwords masked."""
        text = client_error_text(error)
        if re.match(r"(?:NOAUTH|WRONGPASS)\b", text) or "uthentication" in type(error).__name__:
            return f"WRONGPASS at the sentinels ({type(error).__name__})"
        for name, value in self.options:
            if "password" in name and value:
                text = text.replace(str(value), "***")
        return text[:_MAX_ERROR_LENGTH]


# ---- URLs ----


def read_sentinel_url(url: str) -> tuple[str, SentinelPrimary] | None:
    """Split a Sentinel URL into a server URL with a placeholder host, and a `SentinelPrimary`.

    Return None for other schemes.

    Raises:
        ValueError: the URL is invalid. The message shows no part of it.
    """
    host_list = read_host_list(url, "sentinel", _DEFAULT_PORT, _EXAMPLE_URL)
    if host_list is None:
        return None
    path, options = host_list.path, host_list.options
    name = next((options.pop(option) for option in _SERVICE_NAME_OPTIONS if option in options), None)
    if name is None and path and not path[0].isdigit():
        name = path.pop(0)
    if not name or len(path) > 1 or not all(part.isdigit() for part in path):
        raise ValueError(f"invalid server URL: it needs the name of the primary, as in {_EXAMPLE_URL}")
    sentinel_options = {
        option.removeprefix("sentinel_"): options.pop(option)
        for option in list(options)
        if "sentinel_" in option
    }
    if host_list.tls:
        sentinel_options |= {option: value for option, value in options.items() if option.startswith("ssl_")}
    arguments = _sentinel_arguments(url, sentinel_options, host_list.tls)
    primary = SentinelPrimary(name, host_list.addresses, arguments)
    return host_list.server_url(placeholder_host(name), "".join(path)), primary


def _sentinel_arguments(url: str, options: dict[str, str], tls: bool) -> tuple[tuple[str, Any], ...]:
    """Convert the URL options that apply to the sentinels to redis-py arguments.

    Raises:
        ValueError: redis-py does not know one of them, or cannot use its value.
    """
    found = read_url(f"redis://?{urlencode(options)}")
    if tls:
        found["ssl"] = True
    try:
        redis.Redis(**found).close()  # sends nothing
    except TypeError, ValueError, RedisError:
        pass  # the original message may contain a secret
    else:
        return tuple(sorted((name, tuple(v) if isinstance(v, list) else v) for name, v in found.items()))
    raise ValueError(
        f"the URL has options that its sentinels do not support: {option_names(url, {*options})}"
    )


# ---- clients ----

_PLAIN_CLASS_BY_MANAGED: Final = {
    "SentinelManagedConnection": "Connection",
    "SentinelManagedSSLConnection": "SSLConnection",
}


def primary_of_pool(
    pool: Any, ignored_options: frozenset[str]
) -> tuple[str, dict[str, Any], SentinelPrimary] | None:
    """Extract the connection settings and the Sentinel service from a Sentinel-managed client's pool.

    Args:
        pool: the pool.
        ignored_options: the names of the options to leave out when connecting to the sentinels.

    Returns:
        The name of the connection class, its arguments, and the `SentinelPrimary`. None if the client uses
        custom discovery that redbolt cannot reproduce.

    Raises:
        TypeError: the client is for replicas.
    """
    manager = pool.sentinel_manager
    kind = pool.connection_class.__name__
    if not pool.is_master:
        raise TypeError(
            "this client connects to replicas, but a lock must be set on the primary: use master_for()"
        )
    if (
        type(manager).__name__ != "Sentinel"
        or kind not in _PLAIN_CLASS_BY_MANAGED
        or "discover_master" in vars(manager)
    ):
        return None
    if getattr(manager, "_force_master_ip", None):
        return None
    given = with_wrapped_provider(manager.sentinel_kwargs, is_for_asyncio(manager))
    options = {
        name: value for name, value in given.items() if value is not None and name not in ignored_options
    }
    if manager.min_other_sentinels:
        options[_MIN_SENTINELS_OPTION] = manager.min_other_sentinels
    sentinel_kwargs = [client.connection_pool.connection_kwargs for client in manager.sentinels]
    sentinels = tuple(sorted((str(kwargs["host"]), int(kwargs["port"])) for kwargs in sentinel_kwargs))
    settings = {name: value for name, value in pool.connection_kwargs.items() if name != "connection_pool"}
    settings["host"] = placeholder_host(pool.service_name)
    primary = SentinelPrimary(pool.service_name, sentinels, tuple(sorted(options.items())))
    return _PLAIN_CLASS_BY_MANAGED[kind], settings, primary
