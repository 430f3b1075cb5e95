"""The HTTP headers that tell a client about its rate limit."""

from math import ceil

__all__ = ["headers_for"]


def headers_for(retry_after: float, limit: int, remaining: int, reset_after: float) -> dict[str, str]:
    """Build the rate limit headers, with times in whole seconds from now, rounded up.

    A ``limit`` of 0 means that the limit is unknown, so the ``X-RateLimit-*`` headers are omitted.
    """
    headers = {}
    if limit:
        headers["X-RateLimit-Limit"] = str(limit)
        headers["X-RateLimit-Remaining"] = str(remaining)
        headers["X-RateLimit-Reset"] = str(ceil(reset_after))
    if retry_after:
        headers["Retry-After"] = str(ceil(retry_after))
    return headers
