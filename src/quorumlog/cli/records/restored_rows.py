"""Refuses to import the rows that ``quorumlog topic restore`` has brought back.

A restored topic has the records of earlier imports, but not their progress. Its history has only
the offsets at which the restored records end (``import_history.py``). So ``import_run.py`` compares
each file that the history does not know with those records themselves.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from quorumlog.cli.output import plural
from quorumlog.cli.records.file_check import CheckedFile
from quorumlog.cli.records.import_plan import OWN_FILE_ADVICE, Step
from quorumlog.errors import InvalidArgument
from quorumlog.log.format.records import record_data

if TYPE_CHECKING:
    from quorumlog.client.client import AsyncClient


async def check_not_restored(
    client: "AsyncClient", topic: str, ends: Mapping[int, int], steps: Sequence[Step]
) -> None:
    """Raise InvalidArgument if a new import would repeat records before the offsets ``ends``, or
    skip rows that are not among them."""
    new = [step for step in steps if step.earlier is None]
    if not new or not ends:
        return
    found = {each: 0 for step in new for each in _hashes(step.file)}
    restored = 0
    async with client.consumer(topic, end=ends, follow=False) as consumer:
        async for record in consumer:
            restored += 1
            if (each := hash((record.key, record.value))) in found:
                found[each] += 1
    for step in new:
        _check(step, topic, found, restored)


def _check(step: Step, topic: str, found: Mapping[int, int], restored: int) -> None:
    """``found`` says how often the hash of a row is among the ``restored`` records."""
    file = step.file
    used: Counter[int] = Counter()
    shared = leading = 0
    for position, each in enumerate(_hashes(file)):
        if used[each] < found[each]:
            used[each] += 1
            shared += 1
            if position == leading:
                leading += 1
    if not shared or (not leading and 2 * shared < min(file.records, restored)):
        return
    way = OWN_FILE_ADVICE
    if shared == leading:
        if step.skipped == leading:
            return
        alone = "import this file alone, and " if file.label else ""
        way = f"{alone}pass --skip-records {leading} to append only the rest"
    raise InvalidArgument(
        f"{file.label}topic {topic!r} was restored with {plural(shared, 'row')} of the file: "
        f"{way}; or pass --snapshot to append all its rows, including those that the topic has"
    )


def _hashes(file: CheckedFile) -> Iterator[int]:
    for block in file.blocks():
        for record in map(record_data, block.decoded().records):
            yield hash((record.key, record.value))
