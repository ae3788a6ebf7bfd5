from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("shop", "0002_stock"),
    ]

    operations = [
        migrations.AddField(
            model_name="order",
            name="reserved",
            field=models.PositiveIntegerField(
                default=0, editable=False, verbose_name="pieces that the warehouse has reserved"
            ),
        ),
        migrations.AddField(
            model_name="order",
            name="transferred",
            field=models.PositiveIntegerField(
                default=0, editable=False, verbose_name="cents that the bank has transferred"
            ),
        ),
    ]
