"""The answer to "why does it not run?"."""
