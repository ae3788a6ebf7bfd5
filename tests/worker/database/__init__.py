"""A worker's database connections: sessions, poolers and outages."""
