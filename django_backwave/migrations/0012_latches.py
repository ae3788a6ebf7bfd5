"""The table of latches, and the columns for children, reactions and lanes."""

import django.db.models.deletion
from django.db import migrations, models

import django_backwave.models.fields
import django_backwave.models.indexes


class Migration(migrations.Migration):
    """Adds a table and nullable columns, which older workers ignore."""

    dependencies = [
        ("django_backwave", "0011_schedules"),
    ]

    operations = [
        migrations.CreateModel(
            name="Latch",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("parent_id", models.UUIDField(verbose_name="parent")),
                (
                    "child",
                    models.ForeignKey(
                        db_constraint=False,
                        db_index=False,
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="+",
                        to="django_backwave.job",
                        verbose_name="child",
                    ),
                ),
                ("if_failed", models.CharField(max_length=10, verbose_name="if failed")),
                ("ended_as", models.SmallIntegerField(null=True, verbose_name="ended as")),
                ("fresh", models.BooleanField(null=True, verbose_name="fresh")),
            ],
            options={
                "verbose_name": "latch",
                "verbose_name_plural": "latches",
                "default_permissions": (),
            },
        ),
        migrations.AddField(
            model_name="job",
            name="lane",
            field=django_backwave.models.fields.ExactCharField(
                max_length=255, null=True, verbose_name="lane"
            ),
        ),
        migrations.AddField(
            model_name="job",
            name="latching",
            field=models.SmallIntegerField(null=True, verbose_name="latching"),
        ),
        migrations.AddField(
            model_name="job",
            name="reaction",
            field=django_backwave.models.fields.ExactTextField(null=True, verbose_name="reaction"),
        ),
        migrations.AddIndex(
            model_name="latch",
            index=models.Index(fields=["parent_id", "ended_as", "if_failed"], name="backwave_latch_parent"),
        ),
        migrations.AddIndex(
            model_name="latch",
            index=models.Index(fields=["child", "ended_as"], name="backwave_latch_child"),
        ),
        migrations.AddIndex(
            model_name="latch",
            index=django_backwave.models.indexes.FilledIndex(
                fields=["fresh", "id"], name="backwave_latch_fresh"
            ),
        ),
    ]
