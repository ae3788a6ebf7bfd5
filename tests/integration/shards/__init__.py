"""Shards: several databases that each have their own rows and jobs."""
