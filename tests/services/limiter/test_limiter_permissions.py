"""The permissions listed in docs/permissions.md suffice for every feature of a `RateLimiter`."""

import asyncio
import re
from pathlib import Path

import pytest

import redbolt.asyncio
from tests.support.clients import eventually, raw

PAGE = (Path(__file__).parents[3] / "docs" / "permissions.md").read_text()
[(COMMANDS, KEYS)] = re.findall(r"^\| \[`RateLimiter`\]\S+ \| (.*?) \| (.*?) \|$", PAGE, re.M)
[EXAMPLE_PERMISSIONS] = re.findall("^ACL SETUSER limits on >secret (.*)", PAGE, re.M)

NAME = "api:17"
CLAIM_KEY = f"redbolt_claim:{{{NAME}}}"
TABLE_PERMISSIONS = [
    *("+hello", "+ping", "+client|setname"),
    *(f"+{command.lower()}" for command in re.findall("`(.*?)`", COMMANDS)),
    *(pattern.replace("name", NAME) for pattern in re.findall("`(~.*?)`", KEYS)),
]


@pytest.fixture
def make_limiter(valkey, engine_kind):
    def make(permissions):
        raw(valkey, "ACL", "SETUSER", "limits", "reset", "on", ">secret", *permissions)
        raw(valkey, "ACL", "LOG", "RESET")
        url = valkey.url.replace("//", "//limits:secret@")
        return redbolt.asyncio.RateLimiter(
            url, NAME, "3/h", quotas={"tokens": "100/h"}, engine=engine_kind, node_timeout=60
        )

    yield make
    raw(valkey, "ACL", "DELUSER", "limits")


async def use_everything(limiter, server):
    """Exercise grants, a refusal, a peek, a withdrawn booking and a reset."""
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


@pytest.mark.parametrize(
    "permissions", [TABLE_PERMISSIONS, EXAMPLE_PERMISSIONS.split()], ids=["table", "example"]
)
def test_documented_permissions_are_sufficient(make_limiter, valkey, permissions):
    asyncio.run(use_everything(make_limiter(permissions), valkey))

    assert raw(valkey, "ACL", "LOG") == []


def test_limiter_works_without_permission_for_the_claim_key(make_limiter, valkey):
    permissions = [permission for permission in TABLE_PERMISSIONS if permission != f"~{CLAIM_KEY}"]

    asyncio.run(use_everything(make_limiter(permissions), valkey))

    assert CLAIM_KEY in str(raw(valkey, "ACL", "LOG"))
