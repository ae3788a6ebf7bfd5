"""What a worker costs, in counts that do not depend on the machine's speed."""
