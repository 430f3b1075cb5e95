"""Takes a lock in Django, then prints the innodb_lock_wait_timeout of the application's connections.

The argument is Django's database settings, as JSON.
"""

import json
import sys

import django
from django.conf import settings
from django.db import connection

import redbolt.sql

settings.configure(DATABASES={"default": json.loads(sys.argv[1])})
django.setup()
assert connection.Database.__name__ == "MySQLdb"

with redbolt.sql.Lock(connection, "job", blocking_timeout=30) as lock:
    assert lock.owned()
redbolt.close()

timeouts = set()
for _ in range(3):
    with connection.cursor() as cursor:
        cursor.execute("SELECT @@innodb_lock_wait_timeout")
        timeouts.add(cursor.fetchone()[0])
    connection.close()
print(*timeouts)
