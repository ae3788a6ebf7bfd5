"""The parts of `--failures`. `benchmarks.measures.failures` runs them, and `apps/failures` has the jobs."""
