"""A FastAPI response holds locks while it streams: two streams per user, and one per conversation.

When the client disconnects, an asynchronous generator is cancelled at once. A plain generator keeps the locks
until its next ``yield``.

Run this file for a demonstration on a temporary server. To use your own server, set SHOP_REDIS to its URL,
and run ``uvicorn locked_stream:app``.
"""

import asyncio
import inspect
import os
from contextlib import AsyncExitStack, suppress

import anyio
import httpx
from fastapi import FastAPI
from fastapi.responses import Response, StreamingResponse

import redbolt.asyncio
from redbolt.local import LocalNodes


async def release(lock):
    """A failed release does not change the response. redbolt retries it, and logs a lost lease."""
    with suppress(redbolt.ReleaseUnconfirmed, redbolt.LockLost):
        await lock.release()


class LockedStream(StreamingResponse):
    """Holds locks while streaming. ``locks`` pairs each lock with the HTTP status to send if it is busy."""

    def __init__(self, generator, locks, **options):
        super().__init__(generator, **options)
        self.generator = generator
        self.locks = locks

    async def __call__(self, scope, receive, send):
        held = AsyncExitStack()
        try:
            for lock, status in self.locks:
                if not await lock.acquire(blocking=False):
                    return await Response(status_code=status)(scope, receive, send)
                held.push_async_callback(release, lock)

            held.push_async_callback(self.close_generator)
            await super().__call__(scope, receive, send)
        finally:
            with anyio.CancelScope(shield=True):
                await held.aclose()

    async def close_generator(self):
        if inspect.isasyncgen(self.generator):
            await self.generator.aclose()
        else:
            await anyio.to_thread.run_sync(self.generator.close)


def answer(conversation):  # an `async def` generator works too
    yield from ("one ", "word ", "after ", "another")


def create_app(url: str) -> FastAPI:
    app = FastAPI()
    r = redbolt.asyncio.connect(url)

    @app.exception_handler(redbolt.NodesUnavailable)
    async def ask_for_a_retry(request, error) -> Response:
        return Response(status_code=503)

    @app.get("/{user}/chat/{conversation}")
    async def chat(user: str, conversation: str) -> LockedStream:
        locks = [(r.semaphore(f"streams:{user}", permits=2), 429), (r.lock(f"chat:{conversation}"), 409)]
        return LockedStream(answer(conversation), locks, media_type="text/plain")

    return app


async def main(url: str) -> None:
    transport = httpx.ASGITransport(create_app(url))
    async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1") as client:
        async with redbolt.asyncio.Lock(url, "chat:1"):  # simulate a stream in another browser tab
            response = await client.get("/ann/chat/1")
        print(f"while the conversation is busy: {response.status_code}")

        response = await client.get("/ann/chat/1")
        print(f"afterwards: {response.status_code}, {response.text}")


if __name__ == "__main__":
    with LocalNodes() as nodes:
        asyncio.run(main(nodes[0].url))
else:
    app = create_app(os.environ["SHOP_REDIS"])
