"""PostgreSQL's own statements and storage."""
