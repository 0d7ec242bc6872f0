"""A token in a file is replaced, and the old one revoked, while its client runs."""

import asyncio
import os
from itertools import count

import pytest

from quorumlog import AsyncClient, Client, ConfigError, Rule, Unauthenticated
from quorumlog._shared.permissions.tokens import new_secret, read_token
from quorumlog.cli.connect import checked_token_file
from quorumlog.client.consuming import topic_finder
from support.group_members import fill
from support.renewer import is_renewed_externally
from support.waiting import until


class Rotation:
    """The file with the token of a principal that may do everything."""

    def __init__(self, permissions, path):
        self.path, self._permissions, self._names = path, permissions, []

    async def next(self):
        principal = self.path.name
        await self._permissions.add(Rule(principal, "all", "*"))
        self._names.append(f"{principal}-{len(self._names)}")
        self.path.write_text(
            await self._permissions.create_token(self._names[-1], principal=principal) + "\n"
        )
        if len(self._names) > 1:
            await self._permissions.revoke_token(self._names[-2])

    async def revoke(self):
        await self._permissions.revoke_token(self._names[-1])


@pytest.mark.long
async def test_no_call_fails_and_no_record_is_repeated(secured, operator, tmp_path):
    rotation = Rotation(operator.permissions, tmp_path / "rotating")
    await rotation.next()
    await operator.create_topic("rotating", 2)
    sent, received, revisions, is_running = [], {"plain": [], "group": []}, [], True

    async def produce(client):
        async with client.producer("rotating") as producer:
            for number in count():
                if not is_running:
                    return
                sent.append(await producer.submit(b"%d" % number))
                await asyncio.sleep(0.002)

    async def write(client):
        table = client.table("rotating-table")
        for number in count():
            if not is_running:
                return
            await table.put("key", b"%d" % number)
            revisions.append((await table.get("key")).revision)
            await client.describe_topic("rotating")

    async def consume(consumer, values):
        async with consumer:
            async for record in consumer:
                values.append(int(record.value))

    async with AsyncClient(secured.address, token=rotation.path) as client:
        async with asyncio.TaskGroup() as tasks:
            writers = [tasks.create_task(produce(client)), tasks.create_task(write(client))]
            readers = [
                tasks.create_task(consume(client.consumer("rotating"), received["plain"])),
                tasks.create_task(
                    consume(
                        client.consumer("rotating", group="rotating", auto_commit_s=5),
                        received["group"],
                    )
                ),
            ]
            for _ in range(4):
                # Enough for the streams to move to the stream port.
                goal = len(sent) + 60
                await until(lambda goal=goal: min(map(len, received.values())) > goal)
                await rotation.next()
            is_running = False
            await asyncio.wait(writers)
            await asyncio.gather(*sent)
            await until(lambda: min(map(len, received.values())) >= len(sent))
            for reader in readers:
                reader.cancel()
        assert [sorted(each) for each in received.values()] == [[*range(len(sent))]] * 2
        assert revisions == [*range(revisions[0], revisions[-1] + 1)]
        await rotation.revoke()
        with pytest.raises(Unauthenticated):
            await client.describe_topic("rotating")
        with pytest.raises(Unauthenticated):
            await client.producer("rotating").send(b"refused")


@pytest.mark.long
async def test_a_revoked_token_is_no_reason_to_unsubscribe(
    secured, operator, tmp_path, monkeypatch
):
    monkeypatch.setattr(topic_finder, "SEARCH_S", 3600)
    rotation = Rotation(operator.permissions, tmp_path / "prefix")
    await rotation.next()
    await fill(operator, "revoked.a", 1, 1)
    async with AsyncClient(secured.address, token=rotation.path) as client:
        consumer = client.consumer(["revoked.*"])
        await anext(consumer)
        await rotation.revoke()
        with pytest.raises(Unauthenticated):
            await asyncio.wait_for(anext(consumer), 30)


async def test_a_file_needs_a_token_only_at_the_start(secured, tmp_path, monkeypatch):
    monkeypatch.setattr("quorumlog.client.token_file._READ_AGAIN_S", 0)
    path = tmp_path / "token"
    with pytest.raises(ConfigError, match="cannot be read"):
        AsyncClient(secured.address, token=path)
    path.write_text(secured.token)
    async with AsyncClient(secured.address, token=path) as client:
        before = await client.whoami()
        for change in (lambda: path.write_text(""), path.unlink):
            change()
            assert await client.whoami() == before


def test_a_command_reads_a_pipe_only_once():
    reading, writing = os.pipe()
    with open(reading), open(writing, "w") as pipe:
        pipe.write("qlt_secret\n")
        pipe.close()
        assert checked_token_file(f"/dev/fd/{reading}", "--token-file") == "qlt_secret"


@pytest.mark.slow
def test_the_renewer_of_leases_has_the_token_file_of_its_client(secured, tmp_path):
    (tmp_path / "token").write_text(secured.token)
    with Client(secured.address, token=tmp_path / "token") as client:
        assert is_renewed_externally(client)


def test_a_token_file_may_come_from_an_editor_on_windows(tmp_path):
    secret = new_secret()
    (tmp_path / "token").write_bytes(f"{secret}\r\n".encode("utf-8-sig"))
    assert read_token(tmp_path / "token") == secret
    for encoding in ("utf-16", "utf-16-le"):
        (tmp_path / "token").write_bytes(secret.encode(encoding))
        with pytest.raises(ConfigError, match="save it as UTF-8"):
            read_token(tmp_path / "token")
