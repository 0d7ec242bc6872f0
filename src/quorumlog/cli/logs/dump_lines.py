"""Prints batches, records and damage for ``quorumlog log dump``, one per line."""

import sys
from collections.abc import Callable, Iterator
from functools import cache
from typing import Any

from quorumlog._base.quoting import escaped
from quorumlog.cli.output import print_json
from quorumlog.client.reports.documents import text_or_base64
from quorumlog.errors import QuorumlogError
from quorumlog.log.format.batch import ENCRYPTED, SPARSE, TRANSACTIONAL, Kind
from quorumlog.log.format.compression import name_of
from quorumlog.log.inspection.damage import Finding
from quorumlog.log.inspection.dump import DumpedBatch
from quorumlog.types import Record, given_time_ms

_COLUMNS = "{:>10}  {:>12}  {:>8}  {:>5}  {:<8} {:>13}  {:<14}  {:<5} {:>9}  {:<20} {}"


def print_dump(
    read_items: Callable[[], Iterator[DumpedBatch | Finding]],
    start_offset: int,
    count: int | None,
    *,
    with_records: bool,
    as_json: bool,
) -> bool:
    """Print the items, up to ``count`` batches or records. Before the first record of a
    transaction, they are read a second time, because its outcome comes later.

    Returns:
        Whether there was no damage, and everything could be printed.
    """
    is_intact = True
    outcomes = cache(lambda: _Outcomes(read_items()))
    left = -1 if count is None else count
    if not with_records and not as_json:
        header = ("INDEX", "OFFSET", "OFFSETS", "TERM", "KIND", "TIME", "PRODUCER", "CODEC")
        print(_COLUMNS.format(*header, "BYTES", "FLAGS", "PLACE"))
    for item in read_items():
        if isinstance(item, Finding):
            _print_finding(item, as_json)
            is_intact = False
        elif with_records:
            stored = item.stored.header
            is_readable = item.plain is not None
            is_confirmed = item.is_committed
            if is_readable and stored.flags & TRANSACTIONAL:
                if not outcomes().stored.is_committed(stored):
                    offsets = f"offsets [{stored.base_offset}, {stored.next_offset})"
                    print(f"not shown: {offsets} are of no committed transaction", file=sys.stderr)
                    continue
                is_confirmed = outcomes().confirmed.is_committed(stored)
            printed, is_shown = _print_records(item, start_offset, left, as_json, is_confirmed)
            left -= printed
            is_intact &= is_shown
        else:
            _print_batch(item, as_json)
            left -= 1
        if left == 0:
            break
    return is_intact


class _Outcomes:
    """The outcomes of transactions, by all batches and by those that are known to be committed."""

    def __init__(self, items: Iterator[DumpedBatch | Finding]) -> None:
        from quorumlog.server.partition.transaction_outcomes import TransactionOutcomes

        self.stored = TransactionOutcomes()
        self.confirmed = TransactionOutcomes()
        for item in items:
            if isinstance(item, DumpedBatch) and item.plain is not None:
                self.stored.add(item.plain)
                if item.is_committed:
                    self.confirmed.add(item.plain)


def _command_in(item: DumpedBatch) -> dict[str, Any] | None:
    if item.plain is None or item.plain.header.kind != Kind.COMMAND:
        return None
    from quorumlog.cli.logs.dump_commands import fields_of_command

    return fields_of_command(item.plain.body)


def _print_finding(finding: Finding, as_json: bool) -> None:
    if as_json:
        print_json(
            {
                "damage": finding.flaw,
                "file": finding.file,
                "position": finding.position,
                "expected": finding.expected,
                "found": finding.found,
                "offsets": None if finding.offsets is None else list(finding.offsets),
            }
        )
    else:
        print(f"--- {finding.flaw}: {finding}")


def _print_batch(item: DumpedBatch, as_json: bool) -> None:
    header = item.stored.header
    kind = Kind(header.kind).name
    codec = name_of(header.codec)
    names = ((SPARSE, "sparse"), (ENCRYPTED, "encrypted"), (TRANSACTIONAL, "transactional"))
    flags = [name for flag, name in names if header.flags & flag]
    command = _command_in(item)
    if as_json:
        print_json(
            {
                "index": header.index,
                "index_count": header.index_count,
                "term": header.term,
                "base_offset": header.base_offset,
                "record_count": header.record_count,
                "timestamp_ms": header.timestamp_ms,
                "kind": kind,
                "codec": codec,
                "flags": flags,
                "producer_id": header.producer_id,
                "producer_epoch": header.producer_epoch,
                "sequence": header.sequence,
                "body_bytes": header.body_length,
                "file": item.file,
                "position": item.byte_position,
                **({} if item.is_committed else {"unconfirmed": True}),
                **({} if command is None else {"command": command}),
            }
        )
        return
    place = f"{item.file}:{item.byte_position}"
    if command is not None:
        details = (f"{name}={value}" for name, value in command.items() if name != "name")
        place += f"  {command['name']} {' '.join(details)}"
    if not item.is_committed:
        flags.append("unconfirmed")
    producer = "-"
    if header.producer_id:
        producer = f"{header.producer_id}/{header.producer_epoch}/{header.sequence}"
    print(
        _COLUMNS.format(
            header.index,
            header.base_offset,
            header.record_count,
            header.term,
            kind,
            header.timestamp_ms,
            producer,
            codec,
            header.body_length,
            " ".join(flags) or "-",
            place,
        )
    )


def _print_records(
    item: DumpedBatch, start_offset: int, limit: int, as_json: bool, is_confirmed: bool
) -> tuple[int, bool]:
    """Print at most ``limit`` records. Returns their number, and whether all could be decoded."""
    printed = 0
    try:
        for record in item.records(start_offset):
            if printed == limit:
                break
            _print_record(record, as_json, is_confirmed)
            printed += 1
    except QuorumlogError as error:
        header = item.stored.header
        problem = " ".join(str(error).split())
        if as_json:
            print_json({"damage": "records", "index": header.index, "found": problem})
        else:
            print(f"--- records of batch {header.index} at offset {header.base_offset}: {problem}")
        return printed, False
    return printed, True


def _print_record(record: Record, as_json: bool, is_confirmed: bool) -> None:
    time_ms = given_time_ms(record)
    if as_json:
        document: dict[str, Any] = {"offset": record.offset, "timestamp_ms": record.timestamp_ms}
        document.update(text_or_base64("key", record.key))
        document.update(text_or_base64("value", record.value))
        headers = {}
        for name, content in record.headers.items():
            headers.update(text_or_base64(name, content))
        document["headers"] = headers
        if time_ms is not None:
            document["event_time_ms"] = time_ms
        if not is_confirmed:
            document["unconfirmed"] = True
        print_json(document)
        return
    key = "-" if record.key is None else escaped(record.key)
    value = "-" if record.value is None else escaped(record.value)
    event_time = "" if time_ms is None else f"\tevent_time_ms={time_ms}"
    remark = "" if is_confirmed else "\tunconfirmed"
    print(f"{record.offset:>12}  {record.timestamp_ms:>13}  {key}\t{value}{event_time}{remark}")
