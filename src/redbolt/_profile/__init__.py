"""What does not depend on the name of a lock: its options, and its layout on the servers."""
