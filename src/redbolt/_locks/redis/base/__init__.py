"""Base classes and helpers shared by the public lock types."""
