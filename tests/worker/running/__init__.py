"""How a worker runs handlers: slots, timeouts, and async and atomic jobs."""
