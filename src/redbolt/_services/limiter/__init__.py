"""The internals of `redbolt.RateLimiter`."""
