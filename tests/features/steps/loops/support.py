"""Rows for loops to visit, and functions that show how often each was visited."""

from django.db.models import F

from tests.app.models import Account


def create_accounts(count):
    """Create accounts with the primary keys 1 to `count`, and return a queryset of all accounts."""
    Account.objects.bulk_create(Account(pk=pk, cents=0) for pk in range(1, count + 1))
    return Account.objects.all()


def credit(account):
    Account.objects.filter(pk=account.pk).update(cents=F("cents") + 1)


def balances():
    return list(Account.objects.order_by("pk").values_list("cents", flat=True))


def credit_then_raise(errors_by_pk):
    """Return a function that credits an account, and then raises the next of that account's errors."""

    def function(account):
        credit(account)
        if errors := errors_by_pk.get(account.pk):
            raise errors.pop(0)

    return function


def loop_over(rows, function=credit, **options):
    """Return a handler that consists of one loop."""
    return lambda context: context.each("book", rows, function, **options)
