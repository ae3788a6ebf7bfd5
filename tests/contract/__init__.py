"""What others rely on: Django's interface for tasks, types, imports, packaging and the architecture."""
