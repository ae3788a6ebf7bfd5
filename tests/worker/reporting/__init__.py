"""What one job leaves in its process: streams, the directory, connections, descriptors and pools."""
