"""Keeps an edit form from replacing what somebody else has saved, until its user ticks a box."""

from typing import Any

from django import forms
from django.core.exceptions import ValidationError
from django.utils.crypto import salted_hmac


def refuse_unless_ticked(form: forms.Form, error: ValidationError, *, label: Any, current: str) -> None:
    """Add a checkbox to a form and raise the error, unless the form was sent with that box ticked.

    A second press of *Save* is no consent, because people press it again without reading. The box is named
    after the ``current`` version of the data, so a tick doesn't cover a further change.
    """
    name = "replace_" + salted_hmac("django_backwave.conflict", current, algorithm="sha256").hexdigest()[:16]
    if name not in form.data:
        form.fields[name] = forms.BooleanField(label=label, required=False)
        form.order_fields([name])  # right below the error
        raise error
