"""Lets a step's mark keep more than its result, such as the classes of its error."""

from django.db import migrations

import django_backwave.models.fields


class Migration(migrations.Migration):
    """Adds a nullable column, which older processes ignore."""

    dependencies = [
        ("django_backwave", "0027_start_numbers"),
    ]

    operations = [
        migrations.AddField(
            model_name="mark",
            name="detail",
            field=django_backwave.models.fields.ExactTextField(null=True, verbose_name="detail"),
        ),
    ]
