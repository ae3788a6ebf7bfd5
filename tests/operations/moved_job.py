"""A job that was moved. Workers load it too."""

from django_backwave import job

NEW, OLD = "billing.invoice", "shop.bill"


@job(name=NEW, aliases=[OLD])
def invoice(): ...
