"""``--dry-run``: shows what an import has found in its files, and what it would append.

``quorumlog produce`` has checked each file by then, and has made a ``Step`` of it: the file, and
how many of its records an earlier import has appended. This prints the bad rows, the columns with
their types, the first new records, and the totals. Nothing is written.
"""

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import Any, Final

from quorumlog.cli.output import plural, print_json, print_note, print_table
from quorumlog.cli.records.import_plan import Step
from quorumlog.cli.records.produce_request import Request
from quorumlog.cli.records.set_aside import new_bad_rows
from quorumlog.log.format.records import record_data
from quorumlog.types import RecordData

SHOWN_RECORDS: Final = 5

_SHOWN_CHARACTERS: Final = 200
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_TYPE_NAMES: Final = {
    str: "text",
    int: "integer",
    float: "number",
    bool: "boolean",
    list: "list",
    dict: "object",
}


def print_dry_run(request: Request, format: str, steps: Sequence[Step]) -> None:
    as_json = request.context.json
    # All bad rows, also those that an earlier import has already set aside.
    for row in new_bad_rows([step._replace(old_bad_rows=0) for step in steps]):
        print_note(f"bad row: {row.reason}", as_json)
    # In these formats, the value of each record is a JSON object with the columns of its row.
    columns = _columns(steps) if format in ("csv", "jsonl", "parquet") else []
    new_records = (record for step in steps for record in _records(step, step.skipped))
    first_records = [_shown(record) for record in islice(new_records, SHOWN_RECORDS)]
    skipped = sum(step.skipped for step in steps)
    count = sum(step.file.records for step in steps) - skipped
    bad_rows = sum(step.file.bad_rows for step in steps)
    if as_json:
        totals = {"records": count, "skipped": skipped, "rejected": bad_rows}
        findings = {"format": format, "columns": columns, "first_records": first_records}
        print_json({"topic": request.topic, "dry_run": True, **totals, **findings})
        return
    for table in filter(None, [columns, first_records]):
        headers = [name.upper().replace("_", " ") for name in table[0]]
        print_table(headers, [[_shortened(cell) for cell in row.values()] for row in table])
        print()
    print(f"{plural(count, 'record')} would be appended to topic {request.topic}")
    if skipped:
        print(f"{plural(skipped, 'record')} would be skipped as already imported")
    if bad_rows:
        print(f"{plural(bad_rows, 'row')} cannot be imported")


def _records(step: Step, start: int) -> Iterator[RecordData]:
    """Yield the records of the file of ``step``, without the first ``start`` of them."""
    records = (record for block in step.file.blocks() for record in block.decoded().records)
    return map(record_data, islice(records, start, None))


def _columns(steps: Sequence[Step]) -> list[dict[str, Any]]:
    """Return the name, the types and the number of nulls of each field, as a consumer of all
    records would find them. A field that a record lacks counts as null."""
    # The digits do not matter here, and Python refuses to convert very long integers.
    decode = json.JSONDecoder(parse_int=lambda digits: 0).decode
    types_of: dict[str, Counter[type]] = {}
    for step in steps:
        for record in _records(step, 0):
            for name, value in decode((record.value or b"{}").decode()).items():
                if name not in types_of:
                    types_of[name] = Counter()
                if value is not None:
                    types_of[name][type(value)] += 1
    rows = sum(step.file.records for step in steps)
    return [
        {
            "column": name,
            "type": " or ".join(_TYPE_NAMES[kind] for kind in types) or "null",
            "nulls": rows - types.total(),
        }
        for name, types in types_of.items()
    ]


def _shown(record: RecordData) -> dict[str, Any]:
    event_time = None
    if isinstance(record.timestamp, int):
        moment = _EPOCH + timedelta(milliseconds=record.timestamp)
        event_time = moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")
    return {"key": _text(record.key), "event_time": event_time, "value": _text(record.value)}


def _text(data: Any) -> str | None:
    return None if data is None else str(data, "utf-8", "backslashreplace")


def _shortened(cell: object) -> object:
    if isinstance(cell, str) and len(cell) > _SHOWN_CHARACTERS:
        return cell[:_SHOWN_CHARACTERS] + "…"
    return cell
