"""Starts the workers: plain processes, or those of gunicorn with HTTP clients on the loopback interface."""

from __future__ import annotations

import asyncio
import multiprocessing
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from multiprocessing import resource_tracker
from multiprocessing.connection import Connection
from operator import methodcaller
from typing import Any

from bench.harness.interrupts import sigint_blocked
from bench.harness.patching import INSTALLED
from bench.harness.web_server import post, start_gunicorn
from bench.workers.shop import LUA, Sale, Shop

__all__ = ["REPLY_TIMEOUT", "Sell", "gunicorn", "processes", "start", "start_for_rows"]

REPLY_TIMEOUT = 60.0  # seconds that a worker may overrun its deadline
Sell = Callable[[str, float], list[Sale]]
"""Makes all workers sell with a row's method until a monotonic deadline, and at least once."""
CallWorkers = Callable[[methodcaller, float], list[Any]]
"""Calls a method of the shop in each worker, and returns their replies, which are due at the given time."""


def _serve_requests(shop: object, pipe: Connection) -> None:
    """Answer each request with its result, or with the text of its error."""
    with suppress(EOFError, ConnectionError):  # the parent was killed
        for request in iter(pipe.recv, None):
            try:
                reply = request(shop)
            except Exception as error:
                reply = f"{type(error).__name__}: {error}"
            pipe.send(reply)


def start(stack: ExitStack, shops: Sequence[object]) -> CallWorkers:
    """Start a worker process for each shop. Closing ``stack`` stops them."""
    context = multiprocessing.get_context("forkserver")
    # install() imports valkey-py if it is there, which would take a tenth of a second in each worker.
    context.set_forkserver_preload([Shop.__module__, "valkey"])
    resource_tracker.ensure_running()  # starting it unblocks SIGINT, so do that before the fork server starts

    pipes = []
    for shop in shops:
        parent_end, child_end = context.Pipe()
        pipes.append(stack.enter_context(parent_end))
        with child_end, sigint_blocked():
            worker = context.Process(target=_serve_requests, args=(shop, child_end), daemon=True)
            worker.start()
            stack.callback(worker.join)
            stack.callback(worker.kill)

    def call_workers(request: methodcaller, deadline: float) -> list[Any]:
        for pipe in pipes:
            pipe.send(request)
        if not all(pipe.poll(max(0, deadline - time.monotonic()) + REPLY_TIMEOUT) for pipe in pipes):
            raise TimeoutError(f"{request}: a worker has not answered for {REPLY_TIMEOUT:.0f} s")
        replies = [pipe.recv() for pipe in pipes]
        if errors := [reply for reply in replies if isinstance(reply, str)]:
            raise RuntimeError(errors[0])
        return replies

    return call_workers


def processes(stack: ExitStack, shop: Shop, count: int) -> Sell:
    """Start workers that sell continuously. Closing ``stack`` stops them."""
    call_workers = start(stack, [shop] * count)

    def sell(row: str, deadline: float) -> list[Sale]:
        return [
            sale for reply in call_workers(methodcaller("sell", row, deadline), deadline) for sale in reply
        ]

    return sell


def gunicorn(stack: ExitStack, shop: Shop, count: int) -> Sell:
    """Run gunicorn sync workers until ``stack`` closes. Two HTTP clients per worker keep them busy."""
    address = start_gunicorn(stack, shop, count)

    async def buy(row: str) -> Sale:
        return Sale(*await post(address, row))

    async def client(row: str, deadline: float) -> list[Sale]:
        sales = [await buy(row)]
        while sales[-1].at < deadline:
            sales.append(await buy(row))
        return sales

    async def load(row: str, deadline: float) -> list[Sale]:
        async with asyncio.timeout(max(0, deadline - time.monotonic()) + REPLY_TIMEOUT):
            bought = await asyncio.gather(*[client(row, deadline) for _ in range(2 * count)])
        return [sale for sales in bought for sale in sales]

    started, deadline = set[int](), time.monotonic() + REPLY_TIMEOUT
    while len(started) < count:
        if time.monotonic() > deadline:
            raise TimeoutError(f"only {len(started)} of {count} gunicorn workers responded in time")
        started |= {sale.pid for sale in asyncio.run(load(LUA, 0))}
    return lambda row, deadline: asyncio.run(load(row, deadline))


def start_for_rows(start_workers: Callable[[Shop], Sell], shop: Shop, rows: Sequence[str]) -> Sell:
    """Start the workers for these rows: one set for the row after ``install()``, and one for all others."""
    plain = start_workers(shop)
    if INSTALLED not in rows:
        return plain

    patched = start_workers(replace(shop, is_patched=True))
    return lambda row, deadline: (patched if row == INSTALLED else plain)(row, deadline)
