"""The lease of a lock on Redis: its fields and states, its reentrant holds, and the report of its loss."""
