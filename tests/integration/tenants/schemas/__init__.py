"""The test project under the real django-tenants. `test_django_tenants.py` runs the tests in it."""
