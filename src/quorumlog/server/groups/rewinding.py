"""Moves a consumer group or a queue back to the end of a partition that has lost records.

The lost offsets will be given to new records. So the group must forget all that its table says
about them: its position, and in a queue also the states of unfinished records, the records that
wait to become dead letters, and the end of a redrive. ``protocol/group_keys.py`` has the keys.
"""

from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.pending_jobs import CHUNK, PLACE, encode_states, states_in
from quorumlog.protocol.queue_notes import encode_picked, picked_in
from quorumlog.server.groups.stores.store import GroupRows


def rewinding_writes(rows: GroupRows, source: Source, end: int) -> dict[str, bytes | None]:
    """The keys to write so that the group knows no offset of ``source`` from ``end`` on.

    The positions come last. So if only the first keys are written, the need is still visible.
    """
    # None as a value deletes the key.
    writes: dict[str, bytes | None] = {}
    # Each of these keys has the states of one chunk of consecutive offsets.
    for key, row in rows.under(f"{keys.PENDING}{source}/"):
        _, chunk = keys.parse_numbered(key, keys.PENDING) or (source, 0)
        if (chunk + 1) * CHUNK > end:
            states = states_in(row.value or b"")
            kept = [record for record in states if chunk * CHUNK + record[PLACE] < end]
            if len(kept) < len(states):
                writes[key] = encode_states(kept) or None
    for key, _ in rows.under(f"{keys.DEAD}{source}/"):
        parsed = keys.parse_numbered(key, keys.DEAD)
        if parsed is None:
            continue
        _, offset = parsed
        if offset >= end:
            writes[key] = None
    picked = picked_in(rows.value(f"{keys.PICKED}{source}"))
    if picked and picked[-1].stop > end:
        before = [range(each.start, min(each.stop, end)) for each in picked if each.start < end]
        writes[f"{keys.PICKED}{source}"] = encode_picked(before)
    for key in (f"{keys.REDRIVE}{source}", f"{keys.POSITION}{source}"):
        if (keys.number_of(rows.value(key)) or 0) > end:
            writes[key] = b"%d" % end
    return writes
