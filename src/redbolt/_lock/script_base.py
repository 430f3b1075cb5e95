"""The base of `Stock` and `RateLimiter`, whose calls are one script each, and hold no lock."""

from __future__ import annotations

from collections.abc import Generator, Mapping
from typing import Any, ClassVar, Final

from redbolt._base.clock import now_ns
from redbolt._engine import Votes
from redbolt._engine.drivers import Round, Sender, Sleep, Step
from redbolt._engine.outcomes import causes, unavailable_error
from redbolt._lock.base import LockBase
from redbolt._redis.commands import Command
from redbolt._redis.packing import pack_command
from redbolt._redis.quorum import GRANTED, NOT_REPLICATED
from redbolt._redis.server_errors import Meaning, is_refusal, is_setup_fault, meaning_of
from redbolt._redis.timeouts import longest_ns
from redbolt.errors import quoted
from redbolt.node import NodeLike

__all__ = ["ScriptBase"]

_RESOLVE_NS: Final = 10_000_000_000  # how long to ask for the outcome
_PAUSE_NS: Final = 2_000_000
_LONGEST_PAUSE_NS: Final = 100_000_000


class ScriptBase:
    """Sends a script until the server answers. A lock that is never acquired has the server and the options,
    so they are checked, pickled and redirected in tests as those of any lock.
    """

    _lock_type: ClassVar[type[LockBase]]

    def __init__(self, client: NodeLike, name: str | bytes, known: type, options: Any, **more: Any) -> None:
        if unknown := options.keys() - known.__annotations__.keys():
            raise TypeError(f"{type(self).__name__}() got an unexpected keyword argument {min(unknown)!r}")
        self._lock = self._lock_type(client, name, 30, **options, **more)

    def __repr__(self) -> str:
        return repr(self._lock).replace(type(self._lock).__name__, type(self).__name__, 1)

    def _ask(
        self,
        engine: Sender,
        command: Command,
        key: bytes,
        arguments: tuple[bytes, ...],
        writes_receipt: bool = False,
        reads_receipt: bool = False,
    ) -> Generator[Step, Any, str]:
        """Return the answer of a script that may be sent again.

        Args:
            engine, command, key, arguments: what is sent, and by whom.
            writes_receipt: whether its outcome matters also if the answer is lost. ``key`` is its receipt.
            reads_receipt: whether the answer may be too long for a vote, and is read from the receipt.

        Raises:
            NodesUnavailable, SetupError: the script was not executed, or that does not matter.
            OutcomeUnknown: it may have been executed, or too few replicas have confirmed that it was.
        """
        spec, name = self._lock._profile.spec, self._lock._key
        waits = writes_receipt and bool(spec.confirmation)
        shortfall, in_doubt, refusals, pause_ns, started_ns = "", False, 0, _PAUSE_NS, 0
        while True:
            reads = (pack_command((b"GET", key)), 1) if reads_receipt else ()
            votes = spec.confirmed(engine, *reads) if waits else engine.votes(*reads)
            yield Round(votes, command, key, arguments, 1, spec.node_timeout_ns)
            text = votes.outcomes()[0][1]
            if votes.verdict == GRANTED and reads_receipt:
                receipt = votes.replies()[0][0]
                text = receipt.partition(b" ")[2].decode() if isinstance(receipt, bytes) else "LONG"
            if votes.verdict == GRANTED and text != "LONG":
                if shortfall and text.startswith("DONE"):
                    raise self._unknown(f"was made, but a failover can lose it: {shortfall}")
                return text
            started_ns = started_ns or votes.started_ns
            if votes.verdict == GRANTED:
                in_doubt = reads_receipt = True
            elif waits and (text.startswith(NOT_REPLICATED) or is_refusal(text.encode())):
                shortfall, waits = text, False  # it hides the answer, which comes without the replicas
                in_doubt = in_doubt or text.startswith(NOT_REPLICATED)
            elif _is_final(votes, text):
                refusals += 1  # the second script would have found the receipt of a first one
                if refusals > 1 and not in_doubt:
                    message = f"cannot use {quoted(name)}: the server refuses it. Nothing was changed"
                    raise spec.errors.SetupError(message, name, causes(engine, votes))
            elif votes.maybe_written:
                in_doubt = writes_receipt
            if now_ns() >= started_ns + max(longest_ns(spec.node_timeout_ns), in_doubt * _RESOLVE_NS):
                if in_doubt:
                    raise self._unknown("may have been made", causes(engine, votes))
                raise unavailable_error(engine, votes, self._lock._lock_spec, "cannot use")
            yield Sleep(now_ns() + pause_ns)
            pause_ns = min(2 * pause_ns, _LONGEST_PAUSE_NS)

    def _unknown(self, what: str, faults: Mapping[str, str] | None = None) -> Exception:
        message = f"a change of {quoted(self._lock._key)} {what}. A call with an id can be repeated safely"
        return self._lock._lock_errors.OutcomeUnknown(message, self._lock._key, faults)


def _is_final(votes: Votes, text: str) -> bool:
    """Whether the server has refused a script before its first write, and would do so again."""
    if not votes.maybe_written:
        return is_setup_fault(text)
    meaning = meaning_of(text.encode())
    is_of_script = meaning == Meaning.UNKNOWN and "script:" in text
    return is_refusal(text.encode()) or meaning == Meaning.OTHER_TYPE or is_of_script
