"""What a worker writes while a job runs: lease renewals, and records of steps, effects and task starts."""
