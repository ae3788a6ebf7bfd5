"""The list of jobs: its cells, tabs, filters and choice of index."""
