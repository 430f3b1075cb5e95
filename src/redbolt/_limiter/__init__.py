"""The parts of `redbolt.RateLimiter`."""
