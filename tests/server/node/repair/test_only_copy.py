"""Each accident of an only copy has a way out: the printed command, after which the directory works
and lacks only what the command has named."""

import json
import re
import shlex
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

import quorumlog
from cli.runner import invoke
from quorumlog.log.segments.segment import DATA_START

pytestmark = pytest.mark.long

COUNT = 40
ORDERS, TABLE = "groups/1", "groups/2"
Accident = Callable[[Path], object]


def value_of(number: int) -> bytes:
    return b"<order %d>" % number + b"." * 6000


def connect(path: Path) -> quorumlog.Client:
    return quorumlog.connect(path, exclusive=True, request_timeout_s=5)


def fill(path: Path) -> None:
    with connect(path) as client:
        client.create_topic("orders", segment_bytes=65536, config={"key_index": True})
        with client.producer("orders") as producer:
            for number in range(COUNT):
                producer.send(value_of(number), key=b"%d" % number)
                producer.flush()
        table = client.table("settings")
        for number in range(3):
            table.put(f"key {number}", b"<value %d>" % number)


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    path = tmp_path_factory.mktemp("original")
    fill(path)
    assert len(segments(path)) > 3
    return path


@pytest.fixture
def path(original, tmp_path):
    return shutil.copytree(original, tmp_path / "my data")


def segments(path: Path, group: str = ORDERS) -> list[Path]:
    return sorted((path / group).glob("*.log"))


def remove(path: Path, pattern: str) -> None:
    found = list(path.glob(pattern))
    assert found
    for each in found:
        shutil.rmtree(each) if each.is_dir() else each.unlink()


def flip(file: Path, byte_position: int, bits: int = 1) -> None:
    content = bytearray(file.read_bytes())
    content[byte_position] ^= bits
    file.write_bytes(content)


def flip_in(path: Path, group: str, text: bytes) -> None:
    file = next(each for each in segments(path, group) if text in each.read_bytes())
    flip(file, file.read_bytes().index(text))


def repair(*arguments: object) -> list[list[int | None]]:
    """Plan the repair and carry it out. Return the lost offsets, which both must name alike."""
    command = ["log", "repair", *map(str, arguments), "--json"]
    planned, done = invoke(None, *command), invoke(None, *command, "--yes")
    assert done.code == 0, done
    assert invoke(None, *command).code == 0
    planned_loss, loss = (
        [
            span
            for log in json.loads(outcome.out)["logs"]
            for action in log["actions"]
            for span in action["lost_offsets"]
            if span[0] != span[1]
        ]
        for outcome in (planned, done)
    )
    assert planned_loss == loss
    return loss


def run_advice(text: str, *flags: str):
    """Run the first repair that ``text`` advises."""
    command = re.search(r"`quorumlog (log repair [^`]+)`", text)
    assert command is not None, text
    return invoke(None, *shlex.split(command[1]), *flags)


def read(client: quorumlog.Client, topic: str = "orders") -> dict[int, bytes]:
    with client.consumer(topic, follow=False, retry_timeout_s=2) as consumer:
        return {record.offset: record.value for record in consumer}


def check_works(path: Path, lost: list[list[int | None]], topic: str = "orders") -> None:
    kept = {
        number: value_of(number)
        for number in range(COUNT)
        if not any(start <= number < (end or COUNT) for start, end in lost)
    }
    with connect(path) as client:
        assert read(client, topic) == kept
        for number in range(0, COUNT, 5) if topic == "orders" else ():
            by_key = [record.value for record in client.read_key(topic, b"%d" % number)]
            assert by_key == ([kept[number]] if number in kept else [])
        with client.producer(topic) as producer:
            producer.send(b"new", key=b"%d" % (COUNT - 1))
    with connect(path) as client:
        *old, (offset, value) = read(client, topic).items()
        assert (dict(old), value) == (kept, b"new")
        assert offset >= COUNT
        assert not client.cluster_status().problems
    assert invoke(None, "log", "verify", str(path)).code == 0


def older_copy_of_last_segment(path: Path) -> None:
    last = segments(path)[-1]
    before = last.read_bytes()
    with connect(path) as client, client.producer("orders") as producer:
        producer.send(b"later")
    last.write_bytes(before)


ACCIDENTS: dict[str, tuple[Accident, int]] = {
    "flipped bit": (lambda it: flip_in(it, ORDERS, b"<order 5>"), 1),
    "flipped bit at the end": (lambda it: flip_in(it, ORDERS, b"<order 39>"), 1),
    "first segment missing": (lambda it: segments(it)[0].unlink(), 11),
    "first segment emptied": (lambda it: segments(it)[0].write_bytes(b""), 11),
    "middle segment missing": (lambda it: segments(it)[1].unlink(), 11),
    "middle segment emptied": (lambda it: segments(it)[1].write_bytes(b""), 11),
    "last segment missing": (lambda it: segments(it)[-1].unlink(), 11),
    "last segment emptied": (lambda it: segments(it)[-1].write_bytes(b""), 11),
    "last segment older": (older_copy_of_last_segment, 0),
    "all segments missing": (lambda it: remove(it, f"{ORDERS}/*.log"), COUNT),
    "directory missing": (lambda it: remove(it, ORDERS), COUNT),
    "directory emptied": (lambda it: remove(it, f"{ORDERS}/*"), COUNT),
    "directory and list missing": (lambda it: (remove(it, ORDERS), remove(it, "*.list")), COUNT),
    "hard state missing": (lambda it: remove(it, f"{ORDERS}/hard-state"), 0),
    "hard state emptied": (lambda it: (it / ORDERS / "hard-state").write_bytes(b""), 0),
    "snapshots missing": (lambda it: remove(it, "groups/*/*.state"), 0),
    "snapshots emptied": (lambda it: [s.write_bytes(b"") for s in it.glob("groups/*/*.state")], 0),
    "hard state of the metadata missing": (lambda it: remove(it, "groups/0/hard-state"), 0),
    "command of the metadata in a snapshot": (lambda it: flip_in(it, "groups/0", b"orders"), 0),
}


@pytest.mark.parametrize("name", ACCIDENTS)
def test_a_partition_works_after_the_repair_and_lacks_only_the_named_offsets(path, name):
    accident, most_lost = ACCIDENTS[name]
    accident(path)
    lost = repair(path)
    assert sum(min(end or COUNT, COUNT) - min(start, COUNT) for start, end in lost) <= most_lost
    check_works(path, lost)


@pytest.mark.parametrize(
    "name", ["last segment missing", "directory missing", "hard state emptied"]
)
def test_the_command_that_a_closed_partition_names_repairs_it(path, name):
    ACCIDENTS[name][0](path)
    with connect(path) as client:
        with pytest.raises(quorumlog.QuorumlogError):
            read(client)
        messages = [problem.message for problem in client.cluster_status().problems]
    assert run_advice(" ".join(messages)).code == 0
    with connect(path) as client:
        read(client)


def test_the_command_in_the_error_of_a_reader_repairs_the_partition(path):
    # In the header of a later batch than the first of its segment, which only a reader checks.
    file = segments(path)[0]
    flip(file, file.read_bytes().index(b"<order 5>") - 50, 0b11)
    with connect(path) as client, pytest.raises(quorumlog.Corrupt) as raised:
        read(client)
    assert run_advice(str(raised.value)).code == 0
    check_works(path, [[5, 6]])


def test_one_flipped_bit_of_a_header_needs_no_command(path):
    file = segments(path)[0]
    flip(file, file.read_bytes().index(b"<order 5>") - 50)
    check_works(path, [])


def test_the_path_of_a_missing_replica_can_be_repaired(path):
    remove(path, ORDERS)
    planned = invoke(None, "log", "repair", str(path / ORDERS))
    assert "(orders/0): offsets [0, ?) are lost" in planned.out
    assert not (path / ORDERS).exists()
    assert run_advice(planned.out).code == 0
    check_works(path, [[0, None]])


@pytest.mark.parametrize("accident", ["flipped bit", "segment", "directory"])
def test_a_table_works_after_the_repair_and_repeats_no_revision(path, accident):
    with connect(path) as client:
        before = client.table("settings").put("key 3", b"")
    if accident == "flipped bit":
        flip_in(path, TABLE, b"<value 1>")
    else:
        remove(path, TABLE if accident == "directory" else f"{TABLE}/*.log")
    assert repair(path)
    with connect(path) as client:
        table = client.table("settings")
        assert table.get("key 1") is None
        assert (table.get("key 2") is not None) == (accident == "flipped bit")
        assert table.put("key 1", b"") > before


def test_a_group_continues_with_the_new_records_after_a_lost_end(path):
    def consume() -> list[bytes]:
        with (
            connect(path) as client,
            client.consumer("orders", group="g", follow=False, auto_commit_s=5) as member,
        ):
            return [record.value for record in member]

    assert len(consume()) == COUNT
    segments(path)[-1].unlink()
    check_works(path, repair(path))
    assert consume() == [b"new"]


def test_a_limit_of_records_does_not_count_skipped_offsets(path):
    with connect(path) as client:
        client.alter_topic("orders", retention_records=1000)
    segments(path)[-1].unlink()
    check_works(path, repair(path))


def test_a_queue_passes_the_gap_after_a_lost_end(path):
    remove(path, ORDERS)
    check_works(path, repair(path))
    with connect(path) as client, client.queue("orders", group="q") as queue:
        assert queue.get(timeout_s=10).value == b"new"


def lose_command(path: Path) -> None:
    """As after a crash, no snapshot has the command that has created the first topic."""
    remove(path, "groups/0/*.state")
    flip_in(path, "groups/0", b"orders")


@pytest.mark.parametrize(
    ("accident", "topic"),
    [
        (lambda it: remove(it, "groups/0"), "recovered-1"),
        (lambda it: remove(it, "groups/0/*.log"), "orders"),
        (lambda it: segments(it, "groups/0")[-1].write_bytes(b""), "orders"),
        (lose_command, "recovered-1"),
    ],
    ids=["directory", "segments", "emptied", "command"],
)
def test_lost_metadata_is_rebuilt_as_a_last_resort_and_keeps_all_records(path, accident, topic):
    accident(path)
    with pytest.raises(quorumlog.Corrupt) as raised, connect(path) as client:
        client.list_topics()
    refused = run_advice(str(raised.value))
    assert refused.code == 1
    planned = run_advice(refused.out)
    assert ("the topic recovered-1" in planned.out) == (topic != "orders")
    assert run_advice(planned.out).code == 0
    assert repair(path) == []
    with connect(path) as client:
        client.create_topic("new")
        assert read(client, "new") == {}
    check_works(path, [], topic)


def test_an_encrypted_directory_needs_its_keys_for_a_batch_without_records(tmp_path):
    path, keys = tmp_path / "data", tmp_path / "keys"
    path.mkdir()
    invoke(None, "log", "new-key", str(keys))
    (path / "quorumlog.toml").write_text(f'keys = "{keys}"')
    fill(path)
    flip(segments(path)[0], DATA_START + 10)
    refused = invoke(None, "log", "repair", str(path), "--yes")
    assert refused.code == 1
    assert "--keys" in refused.out
    remove(path, TABLE)
    with connect(path) as client:
        with pytest.raises(quorumlog.QuorumlogError):
            client.table("settings").get("key 1")
        messages = [problem.message for problem in client.cluster_status().problems]
    assert run_advice(" ".join(messages)).code == 0
    check_works(path, [])


def test_the_status_names_the_repair_of_damage_that_a_reader_has_found(path):
    flip(segments(path)[1], segments(path)[1].read_bytes().index(b"<order 15>") - 30, 0b11)
    with connect(path) as client:
        with pytest.raises(quorumlog.QuorumlogError):
            read(client)
        (problem,) = (it for it in client.cluster_status().problems if it.name == "Corruption")
    assert "orders/0" in problem.message
    assert run_advice(problem.action).code == 0
    check_works(path, [[15, 16]])


@pytest.mark.parametrize("flags", [(), ("--yes",), ("--last-resort", "--yes")])
def test_a_lost_log_that_is_newer_than_the_metadata_needs_a_backup(path, original, flags):
    with connect(path) as client:
        client.create_topic("later")
        with client.producer("later") as producer:
            producer.send(b"value")
    remove(path, "groups")
    shutil.copytree(original / "groups", path / "groups")
    outcome = invoke(None, "log", "repair", str(path / "groups/3"), *flags)
    assert outcome.code == 1
    assert "restore a backup" in outcome.out
    assert not re.search("replace|other replicas|--last-resort", outcome.out)
