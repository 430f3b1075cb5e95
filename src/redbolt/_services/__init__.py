"""Features that are built on the locks or on their engines."""
