"""Number fields that reject ambiguous input such as 3.600, which could mean 3600 or 3.6."""

from typing import Any

from django import forms
from django.core.exceptions import ValidationError

from django_backwave.core.user_input import like_thousands


class WholeField(forms.IntegerField):
    """An integer field. Django's own IntegerField would read 1.000 as 1."""

    def to_python(self, value: Any) -> Any:
        """Reject a number whose separator could be a decimal point or a thousands separator."""
        _ask_again(value)
        return super().to_python(value)


class FractionField(forms.FloatField):
    """A float field that rejects ambiguous input."""

    def to_python(self, value: Any) -> Any:
        """Reject a number whose separator could be a decimal point or a thousands separator."""
        _ask_again(value)
        return super().to_python(value)

    def prepare_value(self, value: Any) -> Any:
        """Show a stored 1.125 as 1.1250, so that resubmitting it is not rejected as ambiguous."""
        return f"{value}0" if isinstance(value, float) and like_thousands(str(value)) else value


class ExactField(forms.DecimalField):
    """A Decimal field that rejects ambiguous input."""

    def to_python(self, value: Any) -> Any:
        """Reject a number whose separator could be a decimal point or a thousands separator."""
        _ask_again(value)
        return super().to_python(value)


def _ask_again(value: Any) -> None:
    if isinstance(value, str) and (advice := like_thousands(value)):
        raise ValidationError(f"{value.strip()} can be read in two ways. {advice}")
