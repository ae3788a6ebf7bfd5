"""Record types, columns and queries that several stages of a job's life share with the two engines."""
