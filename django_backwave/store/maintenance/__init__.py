"""The periodic work of workers: expires leases and jobs, deletes old rows, and corrects a wrong clock."""
