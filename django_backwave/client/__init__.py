"""The API for application code: defining jobs, enqueueing them, their results, and the handler's context."""
