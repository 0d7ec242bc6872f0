"""Later releases must read the tables that release 0.2 has written.

Running this file has created the archive. Do not create it again: add one for a new format.
"""

import asyncio
import tarfile
import tempfile
from pathlib import Path

import pytest

import quorumlog
from quorumlog.coordination import Entry
from quorumlog.errors import StaleFencingToken, Unavailable
from quorumlog.tables._pb import table_pb2 as pb
from support.coordinators import dead_holder, use_virtual_time
from support.table_logs import grant, put
from support.virtual_time import run, simulated

GOLDEN = Path(__file__).with_name("tables-0.2.tar.xz")
TOKENS = 10**13


def once():
    return pb.Command(request_id=b"once", transaction=put("once").transaction)


async def write(directory):
    async def refuse(request):
        raise Unavailable("the transaction remains pending")

    async with quorumlog.open_tables_async(directory) as tables:
        table, other = tables.table("t"), tables.table("u")
        await table.transaction().put("ü", b"1").put("deleted", b"").commit()
        await table.put("ü", b"2", fencing_token=7)
        await table.delete("deleted", fencing_token=8)
        await table.put("leased", b"", lease=await dead_holder(table, 1000))
        await table.put("expired", b"", ttl_s=0.1)
        await table.put("expiring", b"", ttl_s=100)
        for command in (*(grant("s", 10**6, max_holders=2, value=v) for v in "abc"), once()):
            await table.port.write(command)
        await table.transaction().put_in(other, "a", b"delivered").commit()
        await asyncio.sleep(1)
        tables._store.deliver = refuse
        await table.transaction().put_in(other, "a", b"pending").commit()


@simulated
async def test_the_tables_of_release_0_2_can_be_used(tmp_path, monkeypatch):
    use_virtual_time(monkeypatch)
    with tarfile.open(GOLDEN) as archive:
        archive.extractall(tmp_path, filter="data")
    async with quorumlog.open_tables_async(tmp_path, fsync="never") as tables:
        table = tables.table("t")
        expiring, *others = await table.list()
        assert (expiring.key, round(expiring.expires_in_s)) == ("expiring", 68)
        assert others == [
            Entry("leased", b"", 7, 7, lease=TOKENS + 6),
            Entry("once", b"", 13, 13),
            Entry("ü", b"2", 3, 1, fencing_token=7),
        ]
        assert [each.value async for each in table.history("ü")] == [b"2", b"1"]
        assert [each.is_expired async for each in table.history("expired")] == [True, False]
        changes = await table.watch(start_revision=1).poll()
        assert [each.revision for each in changes[:4]] == [1, 1, 3, 4]
        with pytest.raises(StaleFencingToken):
            await table.put("deleted", b"", fencing_token=7)
        assert (await table.port.write(once())).revision == 13
        await table.revoke(TOKENS + 10)
        assert await table.lock("s").holders() == [(TOKENS + 11, "b"), (TOKENS + 12, "c")]
        await asyncio.sleep(1)
        delivered = [each.value async for each in tables.table("u").history("a")]
        assert delivered == [b"pending", b"delivered"]


if __name__ == "__main__":
    use_virtual_time(pytest.MonkeyPatch())
    with tempfile.TemporaryDirectory() as directory, tarfile.open(GOLDEN, "x:xz") as created:
        run(write(directory))
        for path in sorted(Path(directory).glob("[0-9]*")):
            created.add(path, path.name)
