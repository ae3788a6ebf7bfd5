"""The writes of outcomes."""
