"""Creates the outbox table."""

from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True

    operations = (
        migrations.CreateModel(
            name="OutboxMessage",
            fields=[
                ("id", models.CharField(max_length=32, primary_key=True, serialize=False)),
                ("application", models.CharField(max_length=200)),
                ("due_us", models.BigIntegerField()),
                ("task", models.TextField()),
                ("message", models.BinaryField()),
                ("error", models.TextField(default="")),
            ],
            options={
                "db_table": "raftmq_outbox",
                "indexes": [
                    models.Index(fields=["application", "due_us"], name="raftmq_outbox_due")
                ],
            },
        ),
    )
