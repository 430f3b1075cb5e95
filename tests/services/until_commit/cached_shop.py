"""Sells 20 items through django-cacheops after one commit was refused, and prints how many were sold."""

import sys
from concurrent.futures import ThreadPoolExecutor

import django
import pytest
from django.conf import settings
from django.db import connection, models, transaction

import redbolt
from redbolt._base import clock
from redbolt.django import hold_until_commit

URL, DATABASE = sys.argv[1:]
settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": DATABASE}},
    INSTALLED_APPS=["cacheops", "tests.services.until_commit"],
    CACHEOPS_REDIS=URL,
    CACHEOPS={"until_commit.*": {"ops": "all", "timeout": 600}},
)
django.setup()


class Item(models.Model):
    available = models.IntegerField()

    class Meta:
        app_label = "until_commit"


@transaction.atomic
def buy(stalls=False):
    hold_until_commit(redbolt.Lock(URL, "item", timeout=100))
    item = Item.objects.get(pk=1)
    if not item.available:
        return False
    item.available -= 1
    item.save()
    if stalls:
        clock.set_offset_ns(101 * 10**9)
    return True


with connection.schema_editor() as editor:
    editor.create_model(Item)
Item(pk=1, available=20).save()

workers = [ThreadPoolExecutor(1), ThreadPoolExecutor(1)]
with pytest.raises(redbolt.LockLost):
    workers[0].submit(buy, stalls=True).result()
sold = 0
for worker in workers * 25:
    Item.objects.get(pk=1)  # a page view fills the cache
    sold += worker.submit(buy).result()
print(sold)
