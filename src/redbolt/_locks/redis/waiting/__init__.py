"""Waiting for a contended lock: the order of the waiters and the timing of their attempts."""
