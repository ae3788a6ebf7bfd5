"""Mutation testing: `make mutate` breaks the package on purpose, and a test must notice."""
