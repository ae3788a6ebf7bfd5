"""What application code holds: jobs, their enqueue, their results, and what a handler is given."""
