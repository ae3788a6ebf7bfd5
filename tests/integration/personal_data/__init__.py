"""Finding and deleting jobs, and secret arguments. Both span many folders of the package."""
