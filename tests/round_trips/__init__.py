"""The round trips that callers wait for."""
