"""What several stages of a job's life share."""
