from django.db import models


class Invoice(models.Model):
    owner = models.TextField()


class Note(models.Model):
    """Shows in which schema a task without a result has run."""

    text = models.TextField()
