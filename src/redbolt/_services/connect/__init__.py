"""The factories that `connect` returns."""
