"""The long tier: everything that the gate leaves out. `make test-long` runs its stages."""
