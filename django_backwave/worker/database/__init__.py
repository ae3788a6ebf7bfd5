"""A worker's connections: their settings, their upkeep, and what follows an outage."""
