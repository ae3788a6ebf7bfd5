"""The engine for PostgreSQL: one SQL statement per batch, where the portable engine needs several."""
