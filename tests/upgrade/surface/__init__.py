"""The public API of redbolt and of its repository, in a form that can be recorded and compared."""
