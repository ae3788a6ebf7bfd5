"""The table of logs."""

import django.db.models.deletion
from django.db import migrations, models

import django_backwave.models.fields


class Migration(migrations.Migration):
    """Adds a table, which older processes ignore."""

    dependencies = [
        ("django_backwave", "0028_step_detail"),
    ]

    operations = [
        migrations.CreateModel(
            name="Log",
            fields=[
                ("id", models.UUIDField(primary_key=True, serialize=False, verbose_name="id")),
                ("attempt", models.PositiveIntegerField(verbose_name="attempt")),
                ("start_number", models.IntegerField(verbose_name="start number")),
                ("text", django_backwave.models.fields.ExactTextField(verbose_name="text")),
                (
                    "job",
                    models.ForeignKey(
                        db_constraint=False,
                        db_index=False,
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="+",
                        to="django_backwave.job",
                        verbose_name="job",
                    ),
                ),
            ],
            options={
                "verbose_name": "log",
                "verbose_name_plural": "logs",
                "default_permissions": (),
                "indexes": [models.Index(fields=["job", "attempt"], name="backwave_log_job")],
            },
        ),
    ]
