"""Adds a column and an index to the jobs."""

from django.db import migrations, models

from tests.store.migrate.support import MIGRATION_NAMES


class Migration(migrations.Migration):
    dependencies = [("django_backwave", MIGRATION_NAMES[-1])]
    operations = [
        migrations.AddField("job", "weight", models.IntegerField(null=True)),
        migrations.AddIndex("job", models.Index(fields=["weight"], name="backwave_weight")),
    ]
