"""What the decorators and the leader election share."""
