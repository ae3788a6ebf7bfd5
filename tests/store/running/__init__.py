"""The writes while a job runs."""
