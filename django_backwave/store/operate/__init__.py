"""The writes of operators on jobs, queues, names and limits. ``operations/`` checks what they have typed."""
