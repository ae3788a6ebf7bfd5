"""Keeps when a job was due before workers began to hand it back."""

from django.db import migrations

import django_backwave.models.fields


class Migration(migrations.Migration):
    """Adds a nullable column, which older processes ignore."""

    dependencies = [
        ("django_backwave", "0024_steps"),
    ]

    operations = [
        migrations.AddField(
            model_name="job",
            name="first_due_at",
            field=django_backwave.models.fields.InstantField(null=True, verbose_name="first due at"),
        ),
    ]
