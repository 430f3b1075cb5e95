"""Turns the URL of a test database into the settings of Django and SQLAlchemy."""

from urllib.parse import urlsplit

DRIVERS = {"postgresql": ("psycopg", "asyncpg"), "mysql": ("pymysql", "aiomysql")}


def sqlalchemy_url(url, is_async=False):
    scheme, _, rest = url.partition(":")
    return f"{scheme}+{DRIVERS[scheme][is_async]}:{rest}"


def django_database(url):
    parts = urlsplit(url)
    if parts.scheme == "mysql":
        import pymysql

        pymysql.install_as_MySQLdb()
    return {
        "ENGINE": f"django.db.backends.{parts.scheme}",
        "NAME": parts.path[1:],
        "USER": parts.username,
        "PASSWORD": parts.password,
        "HOST": parts.hostname,
        "PORT": parts.port,
    }
