"""Whole projects that use the package: the example, a browser, shards and other operating systems."""
