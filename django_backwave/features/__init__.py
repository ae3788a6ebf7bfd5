"""Add-ons, one folder for each. ``add_ons.py`` lists where the kernel calls them."""
