"""Writes an outcome that the database has refused, giving up detail but not the outcome's kind.

A handler's work is done by then, so turning a success into a failure that is retried would repeat that work.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from django_backwave.core.outcome import dotted_class_path, failure_for_refused
from django_backwave.core.protocol import SettleVerdict
from django_backwave.core.work import AttemptKey
from django_backwave.store.common.settlements import Settlement, build_settlement, log_refused_record
from django_backwave.store.database.errors import is_data_rejected
from django_backwave.store.database.refused_text import write_escaping_refused_text

type WriteSettlement = Callable[[Settlement], dict[AttemptKey, SettleVerdict]]


def write_refused_settlement(
    settlement: Settlement, write: WriteSettlement, *, using: str
) -> dict[AttemptKey, SettleVerdict]:
    """Write as much of a settlement as the database takes. If it takes no form of it, write a failure."""
    try:
        return _write_most_detail(settlement, write, using)
    except Exception as error:
        if not is_data_rejected(error):
            raise
        failure = _build_failure_settlement(settlement, error)
    return {
        key: SettleVerdict.REFUSED if verdict is SettleVerdict.APPLIED else verdict
        for key, verdict in _write_most_detail(failure, write, using).items()
    }


def write_escaping_settlement[Result](
    write: Callable[[Settlement], Result], settlement: Settlement, *, using: str
) -> Result:
    """Write a settlement, and escape its text if the database refuses that.

    Searches compare tags, so those are escaped only if the database refuses the tags themselves.
    """
    write_text = partial(write_escaping_refused_text, write, escape=Settlement.escaped, using=using)
    return write_escaping_refused_text(
        write_text, settlement, escape=Settlement.with_escaped_tags, using=using
    )


def _write_most_detail(
    settlement: Settlement, write: WriteSettlement, using: str
) -> dict[AttemptKey, SettleVerdict]:
    """Write the first form of a settlement that the database takes, or raise its first refusal."""
    refusals: list[Exception] = []
    for left_out, form in _forms_by_detail(settlement).items():
        try:
            verdicts = write_escaping_settlement(write, form, using=using)
        except Exception as error:
            if not is_data_rejected(error):
                raise
            refusals.append(error)
        else:
            if verdicts and refusals:
                log_refused_record(settlement, left_out, refusals[0])
            return verdicts
    raise refusals[0]


def _forms_by_detail(settlement: Settlement) -> dict[str, Settlement]:
    """Return the forms in which to try a settlement, by the name of what each leaves out."""
    forms = {"": settlement, "history": settlement._replace(recorded=False)}
    if settlement.tags or settlement.progress is not None:
        without_annotations = settlement._replace(tags=(), progress=None)
        forms["tags,progress"] = without_annotations
        forms["history,tags,progress"] = without_annotations._replace(recorded=False)
    return forms


def _build_failure_settlement(settlement: Settlement, error: Exception) -> Settlement:
    """Turn an outcome that the database refuses into a failure that names the database's error."""
    failure = failure_for_refused(settlement.report.outcome)
    text = ascii(str(error))[1:-1][:1000]  # escaped, because the message may quote the refused data
    info = replace(
        failure.error, class_path=dotted_class_path(type(error)), message=f"{failure.error.message}: {text}"
    )
    report = settlement.report._replace(outcome=replace(failure, error=info))
    return build_settlement(report, unroutable_grace=0.0)
