"""Micro-benchmarks for the individual steps of acquire and release: ``make bench-micro``."""
