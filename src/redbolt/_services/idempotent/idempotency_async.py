"""The asyncio version of `forget_result`, which deletes an idempotent function's stored result."""

from __future__ import annotations

from typing import Unpack

from redbolt._base.connected import inherit_defaults
from redbolt._base.signatures import lists_options
from redbolt._locks.redis.base.base import LockBase
from redbolt._services.keywords import FORGET_INHERITED_OPTIONS, IdempotentKeywords
lazy from redbolt._services.idempotent.ages import delete_record
lazy from redbolt._services.idempotent.runs import Server, lock_maker

__all__ = ["forget_result"]


@lists_options(LockBase)
async def forget_result(client: Server, name: str | bytes, **options: Unpack[IdempotentKeywords]) -> bool:
    """Delete the result of an idempotent function; see `redbolt.forget_result`."""
    server, settings = inherit_defaults(client, FORGET_INHERITED_OPTIONS, options)
    lock = lock_maker(server, settings, for_tasks=True)(name)
    async with lock.transaction(decode=False) as tx:
        delete_record(tx, lock._server_key)
    return bool(tx.results[0])
