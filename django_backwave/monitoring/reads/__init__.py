"""The reads that only people need. They write nothing, keep no lock, and are bounded."""
