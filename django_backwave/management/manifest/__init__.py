"""The work of ``backwave_manifest``. Start at ``manifest.py``."""
