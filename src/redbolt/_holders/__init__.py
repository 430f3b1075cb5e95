"""Who holds a lock: the states of threads and tasks, their blocks, and reports of lost leases."""
