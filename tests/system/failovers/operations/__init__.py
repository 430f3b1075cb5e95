"""Generated operations on replicas, each followed by a failover that must lose no reported write."""
