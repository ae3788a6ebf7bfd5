"""A worker's processes: the supervisor, signals, reloading and shutdown."""
