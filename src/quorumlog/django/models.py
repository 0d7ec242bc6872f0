"""The table of the outbox as a model. Between tests, Django empties only the tables of models.

The migration creates the table with ``Outbox.create_tables``. Where migrations are turned off, as
in many test suites, Django creates it from this model, so both must define the same columns.
"""

from typing import Any

from django.db import models
from django.db.models.functions import Now

from quorumlog.outbox.outbox import DEFAULT_NAME
from quorumlog.protocol.names import MAX_NAME_CHARACTERS


class _TopicField(models.CharField):
    """The name of a topic. MySQL would compare names without regard to case, and ``db_collation``
    cannot be set for one kind of database alone."""

    def db_parameters(self, connection: Any) -> dict[str, Any]:
        parameters: dict[str, Any] = super().db_parameters(connection)
        if connection.vendor == "mysql":
            parameters["collation"] = "ascii_bin"
        return parameters


class OutboxRow(models.Model):
    """A record that is not in the log yet. Read rows with this, and change them with ``Outbox``."""

    id = models.BigAutoField(primary_key=True)
    uuid = models.CharField(max_length=32)
    topic = _TopicField(max_length=MAX_NAME_CHARACTERS)
    record_key = models.BinaryField(null=True)
    record_value = models.BinaryField(null=True)
    record_headers = models.BinaryField(null=True)
    # `Outbox.add` inserts rows in plain SQL, so the database has to know the defaults.
    created_at = models.DateTimeField(auto_now_add=True, db_default=Now())
    error = models.TextField(null=True)
    is_refused = models.BooleanField(default=False, db_default=False)

    class Meta:
        db_table = DEFAULT_NAME
