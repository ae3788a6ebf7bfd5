"""Record types, column values and queries that the lifecycle stages and the two engines share."""
