"""The name-independent parts of a lock: its options and its data layout on the servers."""
