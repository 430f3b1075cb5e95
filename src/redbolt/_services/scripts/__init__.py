"""What `Stock` and `RateLimiter` share: each call runs one script, without a lock."""
