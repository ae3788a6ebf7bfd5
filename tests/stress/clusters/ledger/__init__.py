"""A small project whose orders use many features at once. The trials run it in processes of its own."""
