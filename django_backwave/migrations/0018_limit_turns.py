"""Lets a limit's row say which jobs pass it, and which queue has the turn."""

from django.db import migrations, models

import django_backwave.models.fields


class Migration(migrations.Migration):
    """Adds four nullable columns to a small table, which older workers ignore."""

    dependencies = [
        ("django_backwave", "0017_received_digest"),
    ]

    operations = [
        migrations.AddField(
            model_name="limit",
            name="jobs",
            field=django_backwave.models.fields.JSONTextField(null=True, verbose_name="job names"),
        ),
        migrations.AddField(
            model_name="limit",
            name="turn",
            field=django_backwave.models.fields.ExactCharField(
                max_length=255, null=True, verbose_name="turn"
            ),
        ),
        migrations.AddField(
            model_name="limit",
            name="turn_since",
            field=models.BigIntegerField(null=True, verbose_name="turn since"),
        ),
        migrations.AddField(
            model_name="limit",
            name="turn_until",
            field=models.BigIntegerField(null=True, verbose_name="turn until"),
        ),
    ]
