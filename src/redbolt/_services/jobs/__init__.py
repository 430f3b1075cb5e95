"""Code shared by the decorators and the leader election."""
