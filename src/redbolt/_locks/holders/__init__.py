"""Tracks lock ownership: per-thread and per-task state, open ``with`` blocks, and lost-lease reports."""
