"""Two tenants with equal ids, keys and names, in a shared schema and under django-tenants."""
