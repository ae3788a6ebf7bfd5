"""The table of events, and the columns of steps."""

import django.db.models.deletion
from django.db import migrations, models

import django_backwave.models.fields
import django_backwave.models.indexes


class Migration(migrations.Migration):
    """Adds a table and nullable columns, which older processes ignore."""

    dependencies = [
        ("django_backwave", "0023_unleased"),
    ]

    operations = [
        migrations.AddField(
            model_name="mark",
            name="error",
            field=django_backwave.models.fields.ExactTextField(null=True, verbose_name="error"),
        ),
        migrations.AddField(
            model_name="mark",
            name="kind",
            field=django_backwave.models.fields.ExactCharField(max_length=10, null=True, verbose_name="kind"),
        ),
        migrations.AddField(
            model_name="mark",
            name="until",
            field=django_backwave.models.fields.InstantField(null=True, verbose_name="until"),
        ),
        migrations.CreateModel(
            name="Event",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("name", django_backwave.models.fields.ExactCharField(max_length=99, verbose_name="name")),
                ("value", django_backwave.models.fields.JSONTextField(verbose_name="value")),
                ("sent_at", django_backwave.models.fields.InstantField(verbose_name="sent at")),
                ("fresh", models.BooleanField(null=True, verbose_name="fresh")),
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
                "verbose_name": "event",
                "verbose_name_plural": "events",
                "default_permissions": (),
                "indexes": [
                    models.Index(fields=["job", "name", "id"], name="backwave_event_job"),
                    django_backwave.models.indexes.FilledIndex(
                        fields=["fresh", "id"], name="backwave_event_fresh"
                    ),
                ],
            },
        ),
    ]
