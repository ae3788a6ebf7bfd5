"""Tests of `context.wait_for()`."""
