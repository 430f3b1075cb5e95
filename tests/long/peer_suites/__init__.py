"""The lock tests of other libraries, and their main jobs, run with redbolt's locks: ``make peer-suites``."""
