"""Fills the tables with many jobs in sequences, without building a model instance for each."""

from itertools import batched

from django.db import connection

from django_backwave.base.ids import new_ids
from django_backwave.core.states import READY
from django_backwave.models import Job, JobSequence, SequenceEntry
from django_backwave.store.common.sequence_rows import row_id_for
from tests.store.sequences.support import plain


def fill_sequences(names, *, state=READY, queue="unserved"):
    """Append one job in this state to a new sequence for each name. Names may repeat."""
    template = plain.enqueue("template")
    Job.objects.filter(pk=template.id).update(state=state, queue=queue)
    job_ids, row_ids = new_ids(len(names)), {name: row_id_for(name).hex for name in set(names)}
    _insert(JobSequence, "id, name", [(row_id, name) for name, row_id in row_ids.items()])
    entries = [(row_ids[name], job_id.hex) for name, job_id in zip(names, job_ids, strict=True)]
    _insert(SequenceEntry, "sequence_id, job_id", entries)
    fields = [field for field in Job._meta.concrete_fields if field.name not in ("id", "sequence")]
    columns = [connection.ops.quote_name(field.column) for field in fields]
    with connection.cursor() as cursor:
        cursor.execute(
            f"""INSERT INTO {Job._meta.db_table} (id, sequence, {", ".join(columns)})
                SELECT e.job_id, s.name, {", ".join(f"j.{column}" for column in columns)}
                  FROM {Job._meta.db_table} j, {SequenceEntry._meta.db_table} e,
                       {JobSequence._meta.db_table} s
                 WHERE j.id = %s AND s.id = e.sequence_id AND e.job_id >= %s""",  # noqa: S608
            [template.id.replace("-", ""), job_ids[0].hex],
        )
    Job.objects.filter(pk=template.id).delete()
    SequenceEntry.objects.filter(job_id=template.id).delete()
    JobSequence.objects.filter(pk=row_id_for("c:template")).delete()


def _insert(model, columns, pairs):
    with connection.cursor() as cursor:
        for batch in batched(pairs, 5000):
            values = ", ".join(f"('{first}', '{second}')" for first, second in batch)
            cursor.execute(f"INSERT INTO {model._meta.db_table} ({columns}) VALUES {values}")  # noqa: S608
