"""The nightly tests: everything that the CI checks leave out. `make test-long` runs their stages."""
