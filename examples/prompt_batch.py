"""A batch of prompts stays within both quotas of a language model's provider: requests and tokens.

Every process that calls `run_batch` with the same server shares the quotas.
"""

import asyncio
import threading
import time
from collections.abc import Sequence

import redbolt.asyncio
from redbolt.local import LocalNodes

# The provider's limits per period. A real provider usually counts per minute.
REQUESTS = 20
TOKENS = 3000
PERIOD = 0.5

# Add this many seconds to the period, because some requests take longer than others to reach the provider.
MARGIN = 0.25
ANSWER_TOKENS = 50  # the maximum length of an answer


def tokens_of(prompt: str) -> int:
    """Return a request's maximum cost in tokens. A real program counts with the provider's tokenizer."""
    return len(prompt.split()) + ANSWER_TOKENS


# ---- the provider ----


class TooManyRequests(Exception):
    """The provider answered with HTTP status 429."""


class Provider:
    """Simulates the provider's API. It refuses each request that would exceed a quota in any window."""

    def __init__(self) -> None:
        self.served: list[tuple[float, int]] = []  # the timestamp and token count of each served request
        self.refusals = 0
        self._mutex = threading.Lock()

    async def complete(self, prompt: str) -> str:
        tokens = tokens_of(prompt)
        with self._mutex:
            now = time.monotonic()
            window = [used for served_at, used in self.served if served_at > now - PERIOD]
            if len(window) >= REQUESTS or sum(window) + tokens > TOKENS:
                self.refusals += 1
                raise TooManyRequests
            self.served.append((now, tokens))

        await asyncio.sleep(0.05)
        return prompt.upper()


# ---- the batch ----


async def run_batch(url: str, provider: Provider, prompts: Sequence[str]) -> list[str]:
    """Return the answer to each prompt."""
    period = PERIOD + MARGIN
    limiter = redbolt.asyncio.RateLimiter(url, "llm", (REQUESTS, period), quotas={"tokens": (TOKENS, period)})

    async def ask(prompt: str) -> str:
        while True:
            await limiter.acquire(uses={"tokens": tokens_of(prompt)})
            try:
                return await provider.complete(prompt)
            except TooManyRequests:
                continue  # the margin was too small this time, so wait for the limiter again

    return await asyncio.gather(*map(ask, prompts))


async def main(url: str) -> None:
    short = [f"translate word {number}" for number in range(40)]  # short prompts hit the request limit
    # The long prompts reach the token limit.
    long = [f"summarise text {number}: " + "word " * 450 for number in range(10)]
    prompts = short + long

    provider = Provider()
    await asyncio.gather(*map(provider.complete, prompts), return_exceptions=True)
    print(f"without a limiter: {len(provider.served)} answers, {provider.refusals} refusals")

    provider = Provider()
    answers = await run_batch(url, provider, prompts)
    print(f"with a limiter: {len(answers)} answers, {provider.refusals} refusals")


if __name__ == "__main__":
    with LocalNodes() as nodes:
        asyncio.run(main(nodes[0].url))
