"""The two models that django-tenants needs."""

from django_tenants.models import DomainMixin, TenantMixin


class Customer(TenantMixin):
    auto_create_schema = False  # the tests copy one table, which is far quicker than migrating


class Domain(DomainMixin):
    pass
