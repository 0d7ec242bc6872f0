"""The configuration of the app, which also completes an outbox that no migration has created."""

from typing import Any

from django.apps import AppConfig
from django.db import connections
from django.db.models.signals import post_migrate

from quorumlog.outbox.outbox import DEFAULT_NAME, Outbox


class QuorumlogConfig(AppConfig):
    """The app ``quorumlog.django``. Its label would be "django" by default."""

    name = "quorumlog.django"
    label = "quorumlog"

    def ready(self) -> None:
        post_migrate.connect(_create_identity_table, sender=self)


def _create_identity_table(using: str, **_: Any) -> None:
    """Add the second table of the outbox, if Django has created the first one from its model.

    The second table has no model, because ``dumpdata`` would then copy the identity of the outbox
    to other databases.
    """
    connection = connections[using]
    tables = connection.introspection.table_names()
    if DEFAULT_NAME in tables and f"{DEFAULT_NAME}_identity" not in tables:
        Outbox().create_tables(connection)
