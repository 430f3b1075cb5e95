"""The state of a lock, and its operations: generators that yield requests and waits to a driver."""
