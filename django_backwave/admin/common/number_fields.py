"""Form fields that ask again about a number such as 3.600, which Django would read as 3.6."""

from typing import Any

from django import forms
from django.core.exceptions import ValidationError

from django_backwave.core.user_input import like_thousands


class WholeField(forms.IntegerField):
    """A whole number. Django's own field takes 1.000 for 1."""

    def to_python(self, value: Any) -> Any:
        """Refuse a number that can be read in two ways."""
        _ask_again(value)
        return super().to_python(value)


class FractionField(forms.FloatField):
    """A number that may have a fraction."""

    def to_python(self, value: Any) -> Any:
        """Refuse a number that can be read in two ways."""
        _ask_again(value)
        return super().to_python(value)

    def prepare_value(self, value: Any) -> Any:
        """Show a stored 1.125 as 1.1250, so that the form takes it back."""
        return f"{value}0" if isinstance(value, float) and like_thousands(str(value)) else value


class ExactField(forms.DecimalField):
    """A Decimal."""

    def to_python(self, value: Any) -> Any:
        """Refuse a number that can be read in two ways."""
        _ask_again(value)
        return super().to_python(value)


def _ask_again(value: Any) -> None:
    if isinstance(value, str) and (advice := like_thousands(value)):
        raise ValidationError(f"{value.strip()} can be read in two ways. {advice}")
