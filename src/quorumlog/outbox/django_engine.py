"""An engine of SQLAlchemy whose connections Django opens, so that all its settings apply.

A relay of the outbox works only with SQLAlchemy, and in a thread of its own. It cannot use a
connection of Django, which belongs to one thread. So for each connection, this module makes a new
object of Django's class with the same settings, lets it connect, and takes the driver's connection.
"""

from typing import Any, Final, Protocol

import sqlalchemy as sql

from quorumlog.errors import ConfigError

_VENDORS: Final = ("sqlite", "postgresql", "mysql")


class DjangoConnection(Protocol):
    """``django.db.connection``, or an item of ``django.db.connections``."""

    def get_connection_params(self) -> Any: ...


def engine_of(database: Any) -> Any:
    """Return an engine for a connection of Django, and any other object unchanged.

    A relay leaves no connection in the pool of this engine, so the engine needs no ``dispose``.
    """
    if not hasattr(database, "get_connection_params"):
        return database
    # `django.db.connection` is a proxy, which means another object in each thread.
    original = database.get_connection_params.__self__
    if original.vendor not in _VENDORS:
        raise ConfigError(
            f"the database {original.alias!r} must be SQLite, PostgreSQL, MariaDB or MySQL, not "
            f"{original.settings_dict['ENGINE']}"
        )

    def connect() -> Any:
        # Read each time, because the test runner replaces the name of the database.
        settings = original.settings_dict
        # Without Django's pool, because SQLAlchemy closes the connection and would not return it.
        options = {name: value for name, value in settings["OPTIONS"].items() if name != "pool"}
        own = type(original)({**settings, "OPTIONS": options}, original.alias)
        try:
            own.connect()
        except BaseException:
            own.close()
            raise
        return own.connection

    if original.vendor == "sqlite":
        return sql.create_engine("sqlite://", creator=connect, poolclass=sql.NullPool)
    driver = original.Database.__name__.lower().replace(".", "")
    return sql.create_engine(f"{original.vendor}+{driver}://", creator=connect, pool_pre_ping=True)
