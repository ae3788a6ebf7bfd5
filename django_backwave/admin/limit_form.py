"""The form that overrides a limit's concurrency and start rate."""

from typing import Any

from django import forms
from django.core.exceptions import ValidationError
from django.utils.translation import gettext_lazy as _

from django_backwave.admin.common.conflicts import refuse_unless_ticked
from django_backwave.admin.common.number_fields import StrictFloatField, StrictIntegerField
from django_backwave.base.durations import format_duration
from django_backwave.core.bounds import LONGEST_PERIOD, MAX_AT_ONCE, MAX_STARTS, SHORTEST_PERIOD
from django_backwave.core.limiting.limits import LimitNumbers

#: The two settings that an operator can override independently, each with its numbers.
_SETTINGS = {"concurrency": ("at_once",), "rate": ("starts", "per")}


class LimitOverrideForm(forms.Form):
    """Overrides a limit's concurrency and start rate. An empty field restores the value declared in code.

    Hidden fields remember the override that the form has shown, so that saving changes only what was edited.
    """

    at_once = StrictIntegerField(label=_("Concurrency"), required=False, min_value=0, max_value=MAX_AT_ONCE)
    starts = StrictIntegerField(label=_("Starts"), required=False, min_value=1, max_value=MAX_STARTS)
    per = StrictFloatField(
        label=_("Period in seconds"), required=False, min_value=SHORTEST_PERIOD, max_value=LONGEST_PERIOD
    )
    shown_concurrency = forms.CharField(required=False, widget=forms.HiddenInput)
    shown_rate = forms.CharField(required=False, widget=forms.HiddenInput)

    def __init__(self, data: Any, override: LimitNumbers) -> None:
        shown = {f"shown_{setting}": _setting_text(override, setting) for setting in _SETTINGS}
        super().__init__(data and shown | dict(data.items()), initial=override._asdict() | shown)
        self.kept_newer_override = False

    def clean(self) -> None:
        """Require both numbers of the rate or neither, and put the typed override in ``self.numbers``."""
        self.numbers = LimitNumbers(*map(self.cleaned_data.get, LimitNumbers._fields))
        if not self.errors and (self.numbers.starts is None) != (self.numbers.per is None):
            raise ValidationError(
                _("Fill in both “Starts” and “Period in seconds”, or neither. For example: 100 and 60.")
            )

    def merge(self, wanted: LimitNumbers, current: LimitNumbers, set_by: str) -> LimitNumbers:
        """Return the current override with this form's edits.

        Raises ValidationError if somebody else has changed an edited setting since the form was shown,
        and the user has not agreed to replace that.
        """
        merged = current
        for setting, names in _SETTINGS.items():
            shown, now = self.data[f"shown_{setting}"], _setting_text(current, setting)
            if _setting_text(wanted, setting) in (shown, now):
                continue
            if now != shown:
                text = _(
                    "%(actor)s has changed the override meanwhile: %(now)s. Nothing was saved. To replace "
                    "that, tick the box and press the button again."
                )
                params = {"actor": set_by or _("Somebody"), "now": describe_numbers(current) or _("none")}
                error = ValidationError(text, params=params)
                refuse_unless_ticked(self, error, label=_("Replace that change"), current=repr(current))
            merged = merged._replace(**{name: getattr(wanted, name) for name in names})
        self.kept_newer_override = merged != wanted
        return merged


def _setting_text(numbers: LimitNumbers, setting: str) -> str:
    values = [getattr(numbers, name) for name in _SETTINGS[setting]]
    return " ".join(repr(float(each)) for each in values if each is not None)


def format_start_rate(numbers: LimitNumbers) -> str:
    """Return the start rate in words, or "" if there is none."""
    if not numbers.starts:
        return ""
    return _("%(starts)s starts in %(per)s") % {"starts": numbers.starts, "per": format_duration(numbers.per)}


def describe_numbers(numbers: LimitNumbers) -> str:
    """Return the concurrency and the start rate in words, or "" if there is neither."""
    at_once = "" if numbers.at_once is None else _("%(most)s at a time") % {"most": numbers.at_once}
    return ", ".join(filter(None, [at_once, format_start_rate(numbers)]))
