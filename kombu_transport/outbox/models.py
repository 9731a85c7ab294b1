"""The outbox table in a Django project. `rows.Row` describes the columns."""

from django.db import models

from kombu_transport.outbox.rows import APPLICATION_CHARS_MAX, TABLE_NAME


class OutboxMessage(models.Model):
    """A message whose transaction has committed, and that the broker has not confirmed yet."""

    id = models.CharField(primary_key=True, max_length=32)
    application = models.CharField(max_length=APPLICATION_CHARS_MAX)
    due_us = models.BigIntegerField()
    task = models.TextField()
    message = models.BinaryField()
    error = models.TextField(default="")  #: why the broker last rejected the message

    class Meta:
        app_label = "raftmq_outbox"  # this module is outside the app "raftmq.outbox"
        db_table = TABLE_NAME
        indexes = [models.Index(fields=["application", "due_us"], name="raftmq_outbox_due")]  # noqa: RUF012

    def __str__(self) -> str:
        return str(self.task or self.id)
