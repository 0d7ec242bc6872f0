"""Writes what release 0.2 added to the stored data. ``make_data.py`` calls it."""

import shutil
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path

from pydantic import BaseModel, Field
from sqlalchemy import MetaData, create_engine
from sqlalchemy.orm import Session

import quorumlog
from quorumlog import JSON, RecordData, Rule, deliver_at
from quorumlog.eventstore import EventTypes, NewEvent
from quorumlog.outbox import Outbox, Relay
from quorumlog.projections import Projection, ProjectionRunner
from quorumlog.testing import Cluster
from support.permissions import write_gossip_keys
from support.waiting import wait_for

TEN_YEARS_S = 3650 * 86_400
TYPES = EventTypes()


@TYPES.event("paid")
@dataclass(frozen=True)
class Paid:
    amount: Decimal
    at: datetime
    tags: tuple[str, ...] = ()


@TYPES.event("shipped")
class Shipped(BaseModel):
    weight_g: int = Field(0, alias="weightG")


@TYPES.event("registered", subject="customer")
@dataclass(frozen=True)
class Registered:
    customer: str


TYPES.add(dict, "noted")

PAID = Paid(Decimal("10.50"), datetime(2026, 1, 2, 3, 4, 5, 6, UTC), ("card",))
OUTBOX_TABLES = MetaData()
OUTBOX = Outbox(OUTBOX_TABLES)


def payments():
    """A read model that shows it if an event is applied twice."""
    projection = Projection("payments")
    table = projection.table("payments", "position INTEGER")

    @projection.on("paid")
    def add(event, db):
        db.execute(f"INSERT INTO {table} VALUES (?)", [event.position])

    return projection


def write_events(store):
    store.append("order-1", NewEvent(PAID, metadata={"by": "web"}), Shipped(weightG=500))
    store.append("ann", Registered("ann"))
    store.append("bob", Registered("bob"))
    store.forget("bob")
    store.append("truncated", *[NewEvent({"number": each}, "noted") for each in range(3)])
    store.truncate("truncated", 2)
    store.append("deleted", NewEvent({}, "noted"))
    store.delete("deleted")


def write_table(table):
    table.put("limit", 100)
    table.put("limit", 150)
    table.put("expiring", True, ttl_s=TEN_YEARS_S)
    table.put("deleted", 1)
    table.delete("deleted")


def write_embedded(root):
    keys = root / "store.keys"
    with quorumlog.open_event_store(root / "store", types=TYPES, subject_keys=keys) as store:
        write_events(store)
        ProjectionRunner(payments(), store, root / "views.db").catch_up()
        store.append("order-2", PAID)
    quorumlog.backup(root / "store", root / "store-backup")
    with quorumlog.open_tables(root / "tables") as tables:
        write_table(tables.table("config", codec=JSON))


def write_groups(client):
    with client.producer("orders") as producer:
        for value in (b"tea", b"rice", b"salt"):
            producer.send(value)
    with client.consumer("orders", group="billing", auto_commit_s=None) as consumer:
        next(consumer)
        consumer.commit()

    with client.producer("jobs") as producer:
        for value in (b"done", b"dead", b"released", b"waiting"):
            producer.send(value)
        producer.send(b"delayed", headers=deliver_at(datetime(2126, 1, 1, tzinfo=UTC)))
    with client.queue("jobs", group="workers") as queue:
        done, dead, released = queue.get(), queue.get(), queue.get()
        done.accept()
        dead.reject("not a job")
        released.release()


def write_outbox(client, root):
    engine = create_engine(f"sqlite:///{root}/shop.db")
    OUTBOX_TABLES.create_all(engine)
    for value in (b"relayed", b"pending"):
        with Session(engine) as session, session.begin():
            OUTBOX.add(session, "placed", value, key=b"7", headers={"trace": b"1"})
        if value == b"relayed":
            Relay(OUTBOX, engine, client).drain()
    engine.dispose()


def write_compacted(client):
    config = {
        "cleanup": "compact",
        "min_compaction_lag_ms": 0,
        "key_index": True,
        "segment_bytes": 64 * 1024,
    }
    client.create_topic("compacted", config=config)
    with client.producer("compacted") as producer:
        for number in range(300):
            producer.send(b"%d" % number + b"." * 1000, key=b"%d" % (number % 3))
    wait_for("compaction", lambda: len(list(client.read_key("compacted", b"0"))) < 50)


def write_node(client, root):
    for topic in ("transfers", "payments", "orders", "jobs", "placed"):
        client.create_topic(topic)
    write_compacted(client)
    client.create_topic("keyed", config={"key_index": True})
    client.append_keyed("keyed", [RecordData(b"1", b"k", {"quorumlog-id": b"first"})])
    client.append_keyed("keyed", [RecordData(b"2", b"k")], expected={b"k": 0})
    with client.event_store("accounts", types=TYPES, subject_keys=root / "node.keys") as store:
        write_events(store)
    config = client.table("config", codec=JSON)
    write_table(config)
    config.transaction().put("moved", 30).append("transfers", b"30").commit()
    with client.lock("billing") as held:
        config.put("token", held.token)
    client.append_once("payments", {"pay-1": b"10 EUR"}, window_s=TEN_YEARS_S)
    write_groups(client)
    write_outbox(client, root)


def write_layers(root: Path) -> None:
    root.mkdir()
    write_embedded(root)
    write_gossip_keys(root / "gossip.json", bytes(32))
    settings = {"auth_mode": "tokens", "gossip_keys": str(root / "gossip.json")}
    settings["retention_interval_ms"] = 100
    nodes = root.parent / "nodes"
    with Cluster(1, directory=nodes, **settings) as cluster, cluster.client() as client:
        write_node(client, root)
        for name in ("ops", "shop"):
            (root / f"{name}.token").write_text(client.permissions.create_token(name))
        client.permissions.add(*Rule.operator("ops"), *Rule.producer("shop", "orders"))
        client.permissions.enable()
        quorumlog.back_up_node(nodes / "node-1", root / "node-backup")
        # The copy is like a disk after a crash: all acknowledged records are synced.
        shutil.copytree(nodes / "node-1", root / "killed", ignore=shutil.ignore_patterns("*-shm"))
        cluster.nodes[0].stop()
    shutil.move(nodes / "node-1", root / "node")
    shutil.rmtree(nodes)
