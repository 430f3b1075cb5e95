"""The internals of ``hold_until_commit`` for Django and SQLAlchemy."""
