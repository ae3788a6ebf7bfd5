"""Query plans and counts, which do not depend on the machine's speed."""
