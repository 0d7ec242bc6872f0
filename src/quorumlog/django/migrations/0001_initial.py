"""Creates the two SQL tables of the outbox as SQLAlchemy does, and keeps those that exist.

A program inserts records into ``quorumlog_outbox`` within its own transactions, and a relay appends
them to their topics. ``quorumlog_outbox_identity`` has the random identity of this outbox, by which
the relay finds its state in the cluster. Only the first table has a model.
"""

from typing import Any

from django.db import migrations, models
from django.db.models.functions import Now

from quorumlog.django.models import _TopicField
from quorumlog.outbox import Outbox


def create(apps: Any, editor: Any) -> None:
    Outbox().create_tables(editor.connection)


def drop(apps: Any, editor: Any) -> None:
    editor.execute("DROP TABLE quorumlog_outbox")
    editor.execute("DROP TABLE quorumlog_outbox_identity")


class Migration(migrations.Migration):
    """The first migration. ``Outbox`` creates the tables, and Django only notes the model."""

    operations = (
        migrations.SeparateDatabaseAndState(
            # MySQL cannot create tables in a transaction.
            database_operations=[
                migrations.RunPython(create, drop, atomic=False, hints={"model_name": "outboxrow"})
            ],
            state_operations=[
                migrations.CreateModel(
                    "OutboxRow",
                    [
                        ("id", models.BigAutoField(primary_key=True, serialize=False)),
                        ("uuid", models.CharField(max_length=32)),
                        ("topic", _TopicField(max_length=249)),
                        ("record_key", models.BinaryField(null=True)),
                        ("record_value", models.BinaryField(null=True)),
                        ("record_headers", models.BinaryField(null=True)),
                        ("created_at", models.DateTimeField(auto_now_add=True, db_default=Now())),
                        ("error", models.TextField(null=True)),
                        ("is_refused", models.BooleanField(default=False, db_default=False)),
                    ],
                    options={"db_table": "quorumlog_outbox"},
                )
            ],
        ),
    )
