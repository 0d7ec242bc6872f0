"""A program imports only the parts of the client that it uses."""

import subprocess
import sys

PROGRAM = """
import sys
from quorumlog import Client
print(*sys.modules)

import quorumlog
from quorumlog.eventstore import NewEvent
with quorumlog.connect("memory:") as client:
    client.event_store("e").append("s", NewEvent(type="A", data={}), expected=quorumlog.ABSENT)
    client.create_topic("t")
    with client.producer("t") as producer:
        producer.send(b"value")
print(*sys.modules)
"""


def test_a_client_imports_little():
    output = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True, timeout=60)
    imported, used = (set(line.split()) for line in output.splitlines())
    assert sum(name.startswith("quorumlog") for name in imported) <= 100
    assert not used & {"grpc", "structlog", "quorumlog.net.tls.contexts", "quorumlog.client.groups"}


SCRIPT = """
import sys, quorumlog
from quorumlog.eventstore import NewEvent
with quorumlog.connect(sys.argv[1]) as client:
    client.event_store("e").append("s", NewEvent(type="A", data={}))
print(*sys.modules)
"""


def test_a_script_imports_only_what_a_lone_node_uses(tmp_path):
    command = [sys.executable, "-c", SCRIPT, f"file:{tmp_path}?exclusive=1"]
    modules = set(subprocess.check_output(command, text=True, timeout=60).split())
    assert sum(name.startswith("quorumlog") for name in modules) <= 435
    rare = [
        *("api.backup_service", "api.quotas_service", "broker.admin.cluster"),
        *("broker.groups.queue_server", "broker.reconcilers.balance", "broker.reconcilers.erasure"),
        *("eventstore.dataclass_codec", "log.cleaning.compaction", "tables.server"),
    ]
    assert not modules & {"zoneinfo", *(f"quorumlog.{it}" for it in rare)}


def test_the_process_of_a_directory_imports_neither_the_client_nor_the_event_store():
    program = "import sys, quorumlog.local.directory; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60)
    assert not {"quorumlog.client.client", "quorumlog.eventstore"}.intersection(modules.split())


def test_an_event_store_of_a_client_does_not_import_the_storage_engine():
    program = (
        "import sys, quorumlog.projections, quorumlog.client.blocking.topic_log\n"
        "quorumlog.AsyncClient('unused.invalid:1').event_store('e')\n"
        "print(*sys.modules)"
    )
    modules = subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60)
    assert not {"quorumlog.embedded", "quorumlog.log.segment"}.intersection(modules.split())
