"""Output of the instruction-count benchmark: the table, the JSON and a row's profile."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping

import redis

from bench.instructions import callgrind
from bench.instructions.callgrind import Batch
from bench.instructions.shares import Count, interpreter
from redbolt.local import find_server, server_version

MAX_PROFILE_FUNCTIONS = 40
"""The number of functions that a profile lists."""


def builds() -> str:
    """Return the Python, redis-py and server versions, which also affect the counts."""
    return f"{interpreter()}, redis-py {redis.__version__}, {server_version(find_server())}"


def table(counts: Iterable[Count], accepted: Mapping[str, float]) -> Iterator[str]:
    yield f"Instructions of one call, without the kernel's. {builds()}"
    yield ""
    yield f"{'':40}{'instructions':>12}{'share':>9}  {'of':17}{'accepted':>8}{'change':>9}"
    for count in counts:
        line = f"{count.row.name:40}{count.instructions:12,}"
        if count.share is not None:
            line += f"{count.share:9.3f}  {count.row.peer:17}"
            if before := accepted.get(count.row.name):
                line += f"{before:8.3f}{count.share / before - 1:+9.1%}"
        yield line.rstrip()


def failure_message(count: Count, accepted: Mapping[str, float]) -> str:
    name = count.row.name
    if name not in accepted:
        return f"{name} has no accepted share; --lower records one"
    return (
        f"{name} is {count.share / accepted[name] - 1:.0%} above its accepted share; see --profile '{name}'"
    )


def as_json(counts: Iterable[Count], accepted: Mapping[str, float]) -> str:
    rows = {
        count.row.name: {
            "instructions": count.instructions,
            "peer": count.row.peer_name,
            "share": count.share,
            "accepted": accepted.get(count.row.name),
            "contended": count.row.contended,
        }
        for count in counts
    }
    return json.dumps({"builds": builds(), "rows": rows}, indent=1)


def profile(name: str, batches: list[Batch]) -> Iterator[str]:
    """List the C functions that take most of a row's instructions."""
    own, called = callgrind.instructions_by_function(batches)
    calls = sum(batch.calls for batch in batches)
    total = own.total()

    yield f"{name}: {total // calls:,} instructions in the mean call. {builds()}"
    yield ""
    yield f"{'own':>9}{'':7}{'with callees':>14}  function"
    for function, cost in own.most_common(MAX_PROFILE_FUNCTIONS):
        yield f"{cost // calls:9,}{cost / total:7.1%}{(cost + called[function]) // calls:14,}  {function}"

    rest = sum(cost for _, cost in own.most_common()[MAX_PROFILE_FUNCTIONS:])
    yield f"{rest // calls:9,}{rest / total:7.1%}{'':14}  all others"
    yield ""
    yield "A name that ends in '2 is a recursive call. With callees, a recursive function may count twice."
