"""A FastAPI application limits the requests of each user, and keeps serving while Redis is down."""

import asyncio
import logging
from collections import Counter
from typing import Annotated

import httpx
from fastapi import Depends, FastAPI, Header, HTTPException, Response

import redbolt.asyncio
from redbolt.local import LocalNodes

LIMIT = "20/min"  # the limit applies to each user separately

logger = logging.getLogger("api")

# ---- the application ----


async def current_user(x_user: Annotated[int, Header()]) -> int:
    """Replace this with your authentication. Callers who can choose their own id can avoid the limit."""
    return x_user


def create_app(url: str, node_timeout: float = 0.1) -> FastAPI:
    """Create a worker's application. A server that hangs delays a request by about ``node_timeout``."""

    async def rate_limit(user: Annotated[int, Depends(current_user)], response: Response) -> None:
        limiter = redbolt.asyncio.RateLimiter(url, f"api:{user}", LIMIT, node_timeout=node_timeout)
        try:
            admission = await limiter.acquire(blocking=False)
        except redbolt.NodesUnavailable as error:
            # Keep serving while the limiter is down. A login endpoint should answer 503 instead.
            logger.warning("a request was let through unchecked: %s", error)
            return

        if not admission:
            raise HTTPException(429, "too many requests", headers=admission.headers)
        response.headers.update(admission.headers)

    app = FastAPI(dependencies=[Depends(rate_limit)])

    @app.get("/search")
    async def search() -> list[str]:
        return ["chair", "table"]

    return app


# ---- simulated users ----


async def send(app: FastAPI, user: int, requests: int) -> list[httpx.Response]:
    """Send a user's requests, all at once."""
    transport = httpx.ASGITransport(app)
    headers = {"X-User": str(user)}
    async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1", headers=headers) as client:
        return await asyncio.gather(*[client.get("/search") for _ in range(requests)])


def statuses(responses: list[httpx.Response]) -> dict[int, int]:
    """Count the responses by status code."""
    return dict(sorted(Counter(response.status_code for response in responses).items()))


async def main(nodes: LocalNodes) -> None:
    logger.setLevel(logging.ERROR)
    app = create_app(nodes[0].url, node_timeout=2)  # a long timeout keeps the counts exact on a busy machine

    print("user 1 sends 50 requests:", statuses(await send(app, user=1, requests=50)))
    [refused] = await send(app, user=1, requests=1)
    print(f"user 1 may try again in {refused.headers['Retry-After']} s")

    [granted] = await send(app, user=2, requests=1)
    print(f"user 2 has {granted.headers['X-RateLimit-Remaining']} requests left")

    nodes[0].kill()
    print("while the server is down:", statuses(await send(app, user=1, requests=50)))


if __name__ == "__main__":
    with LocalNodes() as nodes:
        asyncio.run(main(nodes))
