"""Runs other libraries' lock tests and typical workloads on redbolt's locks: ``make peer-suites``."""
