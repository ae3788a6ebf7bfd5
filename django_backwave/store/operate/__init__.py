"""What operators do to jobs, queues and names, each recorded with its effect."""
