"""What the driver lacks: threads, connections, signals and the clock. The driver takes the decisions."""
