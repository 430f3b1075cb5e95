"""The base class of the sync and asyncio rate limiters: construction, operations, pickling and decorating."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from functools import cached_property, wraps
from typing import Any, Final, Self, Unpack, cast

from redbolt._base import events
from redbolt._base.arguments import Seconds, format_seconds
from redbolt._base.clock import now_ns
from redbolt._base.connected import Connected, check_ignored_defaults, without_defaults
from redbolt._base.signatures import constructor_of, lists_options
from redbolt._locks.redis.types.lock import Lock
from redbolt._redis.clients.node import NodeLike
from redbolt._redis.engine import is_slot_engine
from redbolt._redis.engine.contract import OUTCOME_TEXT
from redbolt._redis.engine.drivers import Operation, Sender, request_from, run, run_async
from redbolt._redis.protocol.commands import RATE_LIMIT
from redbolt._redis.protocol.keys import check_braces
from redbolt._redis.protocol.quorum import GRANTED
from redbolt._services.keywords import RateLimiterKeywords
from redbolt._services.limiter.admission import Admission
from redbolt._services.limiter.limits import Limit, check_name
from redbolt._services.limiter.names import name_builder
from redbolt._services.limiter.queue import queues
from redbolt._services.limiter.requests import Requests
from redbolt._services.limiter.rules import MAIN_LIMIT, Quotas, Rules, new_rules, rules_cache
from redbolt._services.limiter.waiting import Call
from redbolt._services.scripts.base import ScriptBase
from redbolt._services.scripts.reports import CallReport
from redbolt.errors import quoted

__all__ = ["LimiterBase"]


_OPTION_NAMES: Final = frozenset(RateLimiterKeywords.__annotations__)


class LimiterBase(ScriptBase):
    """The part of a rate limiter that is the same for threads and tasks."""

    _is_name_private = True
    _lacks_options = "replicas", "restart_grace"

    @constructor_of("RateLimiter")
    @lists_options(Lock)
    def __init__(
        self,
        client: NodeLike,
        name: str | bytes,
        *limits: Limit,
        quotas: Quotas | None = None,
        **options: Unpack[RateLimiterKeywords],
    ) -> None:
        if options and not _OPTION_NAMES.issuperset(options):
            raise self._unknown_keyword_error(options, _OPTION_NAMES)
        if isinstance(client, Connected):
            check_ignored_defaults(client, type(self), options)
            client = without_defaults(client)
        # Bypass `__setattr__` for speed; see the row "new name" of the instruction-count benchmark.
        attributes = self.__dict__
        attributes["_lock"] = self._lock_type(client, name, 30, **options)
        check_name(name, limits)

        if quotas is None:
            try:
                attributes["_limiter_rules"] = rules_cache[limits]
                return
            except KeyError, TypeError:  # not cached, or unhashable; `new_rules` validates the limits
                pass
        self._limiter_rules = new_rules(limits, quotas)
        if quotas and is_slot_engine(self._lock._lock_engine):
            check_braces(self._lock._server_key)

    def __getstate__(self) -> object:
        """Return the state in the only format that pickles have had."""
        rules = self._limiter_rules
        quotas = dict(rules.limits)
        fields = [
            b"%d" % number for count, period in quotas.pop(MAIN_LIMIT) for number in (count, 1000 * period)
        ]

        attributes = dict(vars(self), _most=rules.max_per_call[MAIN_LIMIT], _limits=tuple(fields))
        del attributes["_limiter_rules"]
        if quotas:
            attributes["_quota_limits"] = quotas

        state = super().__getstate__()
        return (attributes, state[1]) if isinstance(state, tuple) else attributes  # a subclass may have slots

    @cached_property
    def _limiter_rules(self) -> Rules:
        """Rebuild the rules of an unpickled limiter. Other limiters get them from the constructor."""
        fields = vars(self)["_limits"]
        main_limits = tuple(
            (int(count), int(us) // 1000) for count, us in zip(fields[::2], fields[1::2], strict=True)
        )
        return Rules({MAIN_LIMIT: main_limits, **vars(self).get("_quota_limits", {})})

    def _acquire_steps(
        self,
        engine: Sender,
        weight: int,
        blocking: bool | None,
        blocking_timeout: Seconds | None,
        uses: Mapping[str, int] | None,
        report: CallReport | None = None,
    ) -> Operation[Admission]:
        """Acquire capacity for one call, and return the `Admission` that grants or refuses it.

        The first request for a call of weight 1 is inlined here for speed; see the row "RateLimiter, new
        name" of the instruction-count benchmark. If that request does not grant the call, `Call` takes over.
        """
        if events.has_observers and report is None:
            with CallReport(self, "acquire") as report:
                steps = self._acquire_steps(engine, weight, blocking, blocking_timeout, uses, report)
                admission = yield from steps
                if not admission:
                    report.outcome = "rate_limited"
            return admission

        lock = self._lock
        rules = self._limiter_rules
        key = lock._server_key
        began_ns = now_ns()
        options = None
        if blocking is not None or blocking_timeout is not None or not key:
            options = lock._acquire_options(None, blocking, blocking_timeout)

        votes = None
        uses_fast_path = type(weight) is int and weight == 1 and uses is None
        if uses_fast_path and not (queues and (lock._lock_profile.nodes, key) in queues):
            votes = engine.votes()
            timeout_ns = lock._lock_profile.spec.node_timeout_ns
            yield request_from((votes, RATE_LIMIT, key, rules.fast_path_arguments, 1, timeout_ns, -1))

            fields = votes.outcomes()[0][OUTCOME_TEXT].split()
            if (
                votes.verdict == GRANTED
                and fields[0] == "DONE"
                and now_ns() - began_ns < rules.max_grant_age_ns
            ):
                return Admission(0.0, int(fields[1]), int(fields[2]), int(fields[3]) / 1e6)

        demand = rules.demand(weight, uses, self)
        options = options or lock._acquire_options()
        call = Call(
            Requests(engine, lock, rules), demand, options.timeout if options.blocking else 0, began_ns
        )
        admission = yield from call.acquire(votes)
        if report is not None and call.has_waited:
            report.outcome = "waited"
        return admission

    def _peek_steps(
        self, engine: Sender, weight: int, uses: Mapping[str, int] | None
    ) -> Operation[Admission]:
        self._lock._check_named()
        demand = self._limiter_rules.demand(weight, uses, self)
        return (
            yield from Call(Requests(engine, self._lock, self._limiter_rules), demand, 0, now_ns()).peek()
        )

    def _reset_steps(self, engine: Sender) -> Operation[None]:
        self._lock._check_named()
        requests = Requests(engine, self._lock, self._limiter_rules)
        yield from requests.reset()
        if (queue := queues.get(requests.queue_name)) is not None:
            queue.forget_bookings()

    def _reported_steps[T](self, call: str, steps: Operation[T]) -> Operation[T]:
        if not events.has_observers:
            return (yield from steps)
        with CallReport(self, call):
            return (yield from steps)

    def _enter_calls(self, engine: Sender) -> Operation[None]:
        """Acquire capacity for a ``with`` block or a decorated call. Raise `RateLimited` if refused."""
        admission = yield from self._acquire_steps(engine, 1, None, None, None)
        if admission:
            return

        key = self._lock._server_key
        wait = format_seconds(admission.retry_after)
        message = f"the rate limit {quoted(key)} is used up: try again in {wait}"
        error = self._lock._lock_errors.RateLimited(message, key)
        error.retry_after = admission.retry_after
        error.limit = admission.limit
        error.remaining = admission.remaining
        error.reset_after = admission.reset_after
        raise error

    def _with_name(self, name: str | bytes) -> Self:
        """Return a copy of this limiter with another name."""
        lock = self._lock
        options = {
            option: lock._lock_profile.raw_options[option] for option in ("prefix", "node_timeout", "engine")
        }
        options.update(blocking=lock.blocking, blocking_timeout=lock.blocking_timeout)

        other = object.__new__(type(self))
        vars(other).update(vars(self), _limiter_rules=self._limiter_rules)
        other._lock = self._lock_type(lock._lock_profile.nodes[0], name, 30, **options)
        return other

    def __call__[F: Callable[..., Any]](self, function: F) -> F:
        """Decorate a function or a coroutine function, so that each call is limited as by ``with``.

        Placeholders in the limiter's name are filled in from the function's arguments. For example,
        ``"login:{user}"`` gives each user a separate limit.
        """
        if not callable(function) or inspect.isasyncgenfunction(function):
            raise TypeError(
                "a RateLimiter decorates a `def` or `async def`; for anything else, call acquire(weight)"
            )
        name_for = name_builder(self._lock.name or "", function)

        if inspect.iscoroutinefunction(function):
            from redbolt._redis.engine.event_loop import loop_engine  # not `lazy`: cloudpickle fails on it

            @wraps(function)
            async def limited_task(*args: Any, **kwargs: Any) -> Any:
                limiter = self if name_for is None else self._with_name(name_for(args, kwargs))
                engine = loop_engine(limiter._lock._lock_engine)
                await run_async(limiter._enter_calls(engine), engine)
                return await function(*args, **kwargs)

            return cast(F, limited_task)

        @wraps(function)
        def limited(*args: Any, **kwargs: Any) -> Any:
            limiter = self if name_for is None else self._with_name(name_for(args, kwargs))
            engine = limiter._lock._lock_engine
            run(limiter._enter_calls(engine), engine)
            return function(*args, **kwargs)

        return cast(F, limited)
