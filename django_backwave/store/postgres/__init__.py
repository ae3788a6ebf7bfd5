"""PostgreSQL's own statements: one for a whole batch, where other databases take several."""
