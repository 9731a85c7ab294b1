"""The site's only model."""

from django.db import models


class Order(models.Model):
    shop = models.CharField(max_length=63)
    article = models.CharField(max_length=100)

    objects = models.Manager()
