"""Number fields that reject ambiguous input such as 3.600, which could mean 3600 or 3.6."""

from typing import Any

from django import forms
from django.core.exceptions import ValidationError

from django_backwave.core.text.user_input import thousands_separator_advice


class StrictIntegerField(forms.IntegerField):
    """An integer field. Django's own IntegerField would read 1.000 as 1."""

    def to_python(self, value: Any) -> Any:
        """Reject a number whose separator could be a decimal point or a thousands separator."""
        _reject_ambiguous_number(value)
        return super().to_python(value)


class StrictFloatField(forms.FloatField):
    """A float field that rejects ambiguous input."""

    def to_python(self, value: Any) -> Any:
        """Reject a number whose separator could be a decimal point or a thousands separator."""
        _reject_ambiguous_number(value)
        return super().to_python(value)

    def prepare_value(self, value: Any) -> Any:
        """Show a stored 1.125 as 1.1250, so that resubmitting it is not rejected as ambiguous."""
        return f"{value}0" if isinstance(value, float) and thousands_separator_advice(str(value)) else value


class StrictDecimalField(forms.DecimalField):
    """A Decimal field that rejects ambiguous input."""

    def to_python(self, value: Any) -> Any:
        """Reject a number whose separator could be a decimal point or a thousands separator."""
        _reject_ambiguous_number(value)
        return super().to_python(value)


def _reject_ambiguous_number(value: Any) -> None:
    if isinstance(value, str) and (advice := thousands_separator_advice(value)):
        raise ValidationError(f"{value.strip()} can be read in two ways. {advice}")
