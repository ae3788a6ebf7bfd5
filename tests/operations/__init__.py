"""What operators do, as functions."""
