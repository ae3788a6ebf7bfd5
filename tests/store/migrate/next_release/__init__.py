"""The package's migrations and one more, as the next release might have it."""

from django_backwave import migrations

__path__ += migrations.__path__
