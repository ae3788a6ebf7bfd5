"""Adds a column and an index to the jobs."""

from django.db import migrations, models

from tests.store.migrate.support import NAMES


class Migration(migrations.Migration):
    dependencies = [("django_backwave", NAMES[-1])]
    operations = [
        migrations.AddField("job", "weight", models.IntegerField(null=True)),
        migrations.AddIndex("job", models.Index(fields=["weight"], name="backwave_weight")),
    ]
