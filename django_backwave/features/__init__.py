"""Optional features (add-ons), one per folder. ``add_ons.py`` lists the hooks through which they run."""
