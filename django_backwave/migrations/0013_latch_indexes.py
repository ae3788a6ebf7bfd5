"""The indexes that find waiting jobs, and the jobs that they wait for."""

from django.db import migrations

import django_backwave.models.indexes


class Migration(migrations.Migration):
    """Reads the jobs twice, in a transaction of its own; meanwhile only writers wait."""

    dependencies = [("django_backwave", "0012_latches")]

    operations = [
        migrations.AddIndex(
            model_name="job",
            index=django_backwave.models.indexes.FilledIndex(
                fields=["latching", "id"], name="backwave_latching"
            ),
        ),
        migrations.AddIndex(
            model_name="job",
            index=django_backwave.models.indexes.WaitingIndex(
                fields=["queue", "lane", "-priority", "due_at", "id"], name="backwave_waiting", states=[0]
            ),
        ),
    ]
