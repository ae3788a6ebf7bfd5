"""Small modules that every layer above the core may use."""
