"""Tables, when a signal handler raises or a task is cancelled."""

import quorumlog
from support.interruptions import await_points, signal_points


def test_an_interrupted_put_does_not_overtake_the_next() -> None:
    with quorumlog.connect("memory:") as client:
        table = client.table("settings")
        for point in signal_points():
            with point:
                table.put("key", b"first")
            table.put("key", b"second")
            assert table.get("key").value == b"second"


async def test_a_cancelled_put_does_not_overtake_the_next() -> None:
    async with quorumlog.connect_async("memory:") as client:
        table = client.table("settings")
        for point in await_points():
            await point.run(table.put("key", b"first"))
            await table.put("key", b"second")
            assert (await table.get("key")).value == b"second"
