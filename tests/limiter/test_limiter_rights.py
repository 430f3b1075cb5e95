"""A user with the rights that docs/permissions.md names can do all that a `RateLimiter` does."""

import asyncio
import re
from pathlib import Path

import pytest

import redbolt.asyncio
from tests.support.clients import eventually, raw

PAGE = (Path(__file__).parents[2] / "docs" / "permissions.md").read_text()
[(COMMANDS, KEYS)] = re.findall(r"^\| \[`RateLimiter`\]\S+ \| (.*?) \| (.*?) \|$", PAGE, re.M)
[PRINTED] = re.findall("^ACL SETUSER limits on >secret (.*)", PAGE, re.M)

NAME = "api:17"
CLAIM = f"redbolt_claim:{{{NAME}}}"
OF_THE_TABLE = [
    *("+hello", "+ping", "+client|setname"),
    *(f"+{command.lower()}" for command in re.findall("`(.*?)`", COMMANDS)),
    *(pattern.replace("name", NAME) for pattern in re.findall("`(~.*?)`", KEYS)),
]


@pytest.fixture
def limiter_with(valkey, engine_kind):
    def make(rights):
        raw(valkey, "ACL", "SETUSER", "limits", "reset", "on", ">secret", *rights)
        raw(valkey, "ACL", "LOG", "RESET")
        url = valkey.url.replace("//", "//limits:secret@")
        return redbolt.asyncio.RateLimiter(
            url, NAME, "3/h", quotas={"tokens": "100/h"}, engine=engine_kind, node_timeout=60
        )

    yield make
    raw(valkey, "ACL", "DELUSER", "limits")


async def use_everything(limiter, server):
    """Grants, a refusal, a peek, a booking that is withdrawn, and a reset."""
    for _ in range(3):
        assert await limiter.acquire(uses={"tokens": 10})
    assert not await limiter.acquire(blocking=False)
    assert (await limiter.peek()).remaining == 0

    waiter = asyncio.create_task(limiter.acquire(uses={"tokens": 10}))
    await asyncio.to_thread(eventually, lambda: raw(server, "ZCARD", NAME) == 4)
    waiter.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiter
    assert raw(server, "ZCARD", NAME) == 3

    await limiter.reset()
    assert raw(server, "KEYS", "*") == []


@pytest.mark.parametrize("rights", [OF_THE_TABLE, PRINTED.split()], ids=["table", "example"])
def test_the_documented_rights_are_enough(limiter_with, valkey, rights):
    asyncio.run(use_everything(limiter_with(rights), valkey))

    assert raw(valkey, "ACL", "LOG") == []


def test_the_key_of_the_claim_is_optional(limiter_with, valkey):
    rights = [right for right in OF_THE_TABLE if right != f"~{CLAIM}"]

    asyncio.run(use_everything(limiter_with(rights), valkey))

    assert CLAIM in str(raw(valkey, "ACL", "LOG"))
