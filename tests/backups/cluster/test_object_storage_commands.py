"""The commands for backups of topics in object storage, with real nodes, S3 and old releases."""

import re
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import obstore
import pytest

from examples.local_cluster import LocalCluster, NodeProcess, free_address
from quorumlog import Client
from support.command_line import environment_for
from support.forked_command import run_forked
from support.s3_server import running_s3
from support.waiting import wait_for
from upgrade.release import RELEASE_0_3, RELEASE_0_8, accepting_older_nodes, environment_of

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600)]

FAST = {"QUORUMLOG_RETENTION_INTERVAL_MS": "100"}
VALUES = [b"secret %d" % number for number in range(6)]


def command(line, *, servers=(), code=0, variables=None):
    """Return all output."""
    environment = environment_for(servers) | (variables or {})
    done = run_forked(shlex.split(line), environment, timeout_s=120)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def append(client, directory, values):
    """Append to the topic `t`, and wait until the node in ``directory`` has removed the segment."""
    client.offset("t", 0, "latest")  # waits for the partition
    segment = max(directory.glob("groups/1/*.log"))
    with client.producer("t") as producer:
        producer.send_many([(b"key", each) for each in values])
    wait_for("the upload", lambda: not segment.exists(), 60)


def values_of(client, topic):
    return [each.value for each in client.read_key(topic, b"key")]


@contextmanager
def started(outputs, variables):
    """Start the nodes with the commands that their restores have printed."""
    gossip = [free_address() for _ in outputs]
    nodes = []
    for output, address in zip(outputs, gossip, strict=True):
        _, directory, *flags = shlex.split(re.search("`quorumlog serve (.*?)`", output)[1])
        flags += (word for each in gossip if each != address for word in ("--join", each))
        parent = Path(directory).parent
        nodes.append(
            NodeProcess(
                parent.name,
                parent,
                listen=free_address(),
                gossip=address,
                arguments=flags,
                environment=variables | FAST,
            )
        )
    with ExitStack() as stack:
        for node in nodes:
            node.start()
            stack.callback(node.kill)
        for node in nodes:
            node.wait_serving(60)
        yield stack.enter_context(Client(*(each.listen for each in nodes))), nodes


def test_three_nodes_are_restored_from_s3_after_the_old_bucket_is_gone(tmp_path):
    command(f"log new-key {tmp_path}/keys.toml")
    keys = f"--keys {tmp_path}/keys.toml"
    with running_s3() as s3, s3.proxy() as proxy:
        old_url, backups, new_url = s3.new_url(), s3.new_url(), s3.new_url()
        settings = {"QUORUMLOG_OBJECT_STORAGE": old_url, "QUORUMLOG_KEYS": f"{tmp_path}/keys.toml"}
        copies = []
        proxy.header_fault = lambda _, headers: copies.append(headers.get("x-amz-copy-source"))

        def names_in(url):
            listed = obstore.list(s3.store(url)).collect()
            return [each["path"] for each in listed]

        def objects_in(url):
            return [each for each in names_in(url) if each.count("-") == 3]

        with (
            LocalCluster(tmp_path, 1, s3.environment() | settings | FAST) as old,
            Client(*old.servers) as client,
        ):
            client.create_topic("t", 1, config={"local_retention_ms": 200, "key_index": True})
            for part in (VALUES[:2], VALUES[2:4]):
                append(client, old.nodes[0].data, part)
                through_proxy = s3.environment(proxy.port)
                command(
                    f"cluster backup {backups} {keys}", servers=old.servers, variables=through_proxy
                )
        assert len(list(filter(None, copies))) == len(objects_in(old_url)) == 2
        obstore.delete(s3.store(old_url), names_in(old_url))

        variables = s3.environment()
        assert (
            command(f"cluster backups {backups} --verify", variables=variables).count("verified")
            == 2
        )
        restore = f"cluster restore {backups} {tmp_path}/new1/data --nodes 3 {keys}"
        unchecked = command(restore.replace("new1", "dependent"), variables=variables)
        assert (
            "restore with --object-storage, which copies these records from the backup" in unchecked
        )
        outputs = [command(f"{restore} --object-storage {new_url}", variables=variables)]
        for number, line in re.findall(r"run on node (\d): quorumlog (.*)", outputs[0]):
            outputs.append(command(line.replace("new1", f"new{number}"), variables=variables))
        with started(outputs, variables) as (client, nodes):
            servers = [each.listen for each in nodes]
            command(
                f"topic restore t {backups} --as copy {keys}", servers=servers, variables=variables
            )
            obstore.delete(s3.store(backups), names_in(backups))
            assert values_of(client, "t") == values_of(client, "copy") == VALUES[:4]
            with client.producer("t") as producer:
                producer.send_many([(b"key", each) for each in VALUES[4:]])
            wait_for("the upload", lambda: any("-4-6-" in each for each in objects_in(new_url)), 60)
            assert values_of(client, "t") == VALUES
            client.delete_before("t", 0, len(VALUES))
            command("topic delete copy --yes", servers=servers)
            client.purge_topic("copy")
            wait_for("the removal", lambda: not objects_in(new_url), 60)


@accepting_older_nodes()
def test_backups_with_release_0_3_say_what_they_lack(tmp_path):
    (bucket := tmp_path / "bucket").mkdir()
    release = environment_of(RELEASE_0_3)
    lacks = "t/0: lacks the offsets [0, 6), which were in object storage"
    settings = {"QUORUMLOG_OBJECT_STORAGE": str(bucket)} | FAST | release
    with LocalCluster(tmp_path, 1, settings) as old, Client(*old.servers) as client:
        client.create_topic("t", 1, config={"local_retention_ms": 200, "key_index": True})
        append(client, old.nodes[0].data, VALUES)
        old_command = [sys.executable, "-m", "quorumlog", "cluster", "backup", f"{tmp_path}/by-0.3"]
        subprocess.run(
            old_command, env=environment_for(old.servers) | release, check=True, timeout=120
        )

    for flags in ("", "--verify"):
        output = command(f"cluster backups {tmp_path}/by-0.3 {flags}", code=1)
        assert ("lacks records" in output, lacks in output) == (True, True)
    restore = f"cluster restore {tmp_path}/by-0.3"
    assert lacks in command(f"{restore} {tmp_path}/partial --allow-missing")
    output = command(f"{restore} {tmp_path}/new/data --object-storage {bucket}")
    new_id = re.search(r"new cluster (\w+)", output)[1]
    for folder in set(bucket.iterdir()) - {bucket / new_id}:
        shutil.rmtree(folder)
    with started([output], {}) as (client, _):
        assert values_of(client, "t") == VALUES


@pytest.mark.parametrize("level", ["0.2", "0.3"])
def test_a_cluster_of_release_0_8_at_a_low_level_is_backed_up_and_restored(tmp_path, level):
    settings = {"QUORUMLOG_INITIAL_FEATURE_LEVEL": level} | environment_of(RELEASE_0_8)
    location = tmp_path / "backups"
    with LocalCluster(tmp_path, 1, settings) as old, Client(*old.servers) as client:
        client.create_topic("t", 1, config={"key_index": True})
        with client.producer("t") as producer:
            producer.send_many([(b"key", each) for each in VALUES])
        output = command(f"cluster backup {location}", servers=old.servers)
        if level == "0.2":
            assert "has not stored the time of this backup" in output
        else:
            command(f"topic restore t {location} --as copy", servers=old.servers)
            assert values_of(client, "copy") == VALUES
    with started([command(f"cluster restore {location} {tmp_path}/new/data")], {}) as (client, _):
        assert values_of(client, "t") == VALUES
        assert client.cluster_status().feature_level == "0.6"
