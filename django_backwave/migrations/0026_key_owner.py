"""Lets a key remember which rows it stands for, and whether its newest job replaces those that failed."""

from django.db import migrations, models


class Migration(migrations.Migration):
    """Adds nullable columns, which older processes ignore."""

    dependencies = [
        ("django_backwave", "0025_first_due"),
    ]

    operations = [
        migrations.AddField(
            model_name="key",
            name="owner",
            field=models.TextField(null=True, verbose_name="owner"),
        ),
        migrations.AddField(
            model_name="key",
            name="supersedes",
            field=models.BooleanField(null=True, verbose_name="supersedes"),
        ),
    ]
