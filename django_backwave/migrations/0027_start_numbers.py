"""Numbers a job's attempts by their starts, apart from the fence's count of claims."""

from django.db import migrations, models


class Migration(migrations.Migration):
    """Adds nullable columns, which older processes ignore."""

    dependencies = [
        ("django_backwave", "0026_key_owner"),
    ]

    operations = [
        migrations.AddField(
            model_name="attempt",
            name="start_number",
            field=models.IntegerField(null=True, verbose_name="start number"),
        ),
        migrations.AddField(
            model_name="job",
            name="counted_attempt",
            field=models.IntegerField(null=True, verbose_name="last counted attempt"),
        ),
        migrations.AddField(
            model_name="job",
            name="unstarted",
            field=models.IntegerField(null=True, verbose_name="unstarted claims"),
        ),
    ]
