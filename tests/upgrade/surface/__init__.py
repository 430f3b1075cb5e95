"""The API that the user manual shows, in a form that can be recorded and compared."""
