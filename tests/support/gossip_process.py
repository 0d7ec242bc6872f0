"""A member of gossip as a process of its own: ``python gossip_process.py NAME [SEED]…``.

It uses the defaults, which are those for a local network. It prints ``listens HOST:PORT``, and then
``EVENT NAME`` each time something becomes known. It leaves when its standard input ends.
"""

import argparse
import asyncio
import logging
import random
import sys
from collections.abc import Sequence
from typing import Final

from quorumlog._shared.net.addresses import parse_address
from quorumlog.discovery.config import GossipConfig
from quorumlog.discovery.gossip import Gossip
from quorumlog.discovery.keyring import GossipKeys

_PATIENCE_S: Final = 60.0


class MemberProcess:
    """One of them, as its parent sees it."""

    def __init__(self, process: asyncio.subprocess.Process, address: str) -> None:
        self.address = address
        self._process = process
        self._alive: set[str] = set()

    @staticmethod
    async def start(
        name: str, seeds: Sequence[str] = (), *options: str, launcher: Sequence[str] = ()
    ) -> "MemberProcess":
        """``options`` are those of the command line; ``launcher`` is a command that becomes the one
        behind it, such as ``ip netns exec NAME``. Raises TimeoutError where it does not listen."""
        process = await asyncio.create_subprocess_exec(
            *(*launcher, sys.executable, "-P", __file__, name, *seeds, *options),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
        )
        assert process.stdout is not None
        async with asyncio.timeout(_PATIENCE_S):
            _, address = (await process.stdout.readline()).decode().split()
        return MemberProcess(process, address)

    async def sees(self, names: Sequence[str]) -> None:
        """Wait until it has heard that each of ``names`` runs.

        Raises:
            TimeoutError: not within a minute.
        """
        assert self._process.stdout is not None
        async with asyncio.timeout(_PATIENCE_S):
            while not self._alive >= set(names):
                line = await self._process.stdout.readline()
                if not line:
                    raise EOFError("the member has ended")
                event, name = line.decode().split()
                if event in ("joined", "changed"):
                    self._alive.add(name)
                else:
                    self._alive.discard(name)

    async def stop(self) -> None:
        """Have it leave, and wait until it is gone."""
        if self._process.stdin is not None:
            self._process.stdin.close()
        try:
            async with asyncio.timeout(_PATIENCE_S):
                await self._process.communicate()
        except TimeoutError:
            self._process.kill()
            await self._process.wait()


def _say(event: str, name: str) -> None:
    print(f"{event} {name}", flush=True)


async def _run(options: argparse.Namespace) -> None:
    gossip = await Gossip.start(
        name=options.name,
        bind=parse_address("--bind", options.bind),
        seeds=options.seeds,
        tags={},
        config=GossipConfig(label=options.label),
        keys=GossipKeys.load(options.keys) if options.keys else None,
        rng=random.Random(),
    )
    _say("listens", "{}:{}".format(*gossip.address))

    async def tell() -> None:
        async for event in gossip.events():
            _say(event.kind.value, event.member.name)

    telling = asyncio.create_task(tell())
    await asyncio.to_thread(sys.stdin.read)
    await gossip.leave()
    await gossip.close()
    await telling


def main() -> None:
    import uvloop

    logging.basicConfig(level=logging.WARNING)
    parser = argparse.ArgumentParser()
    parser.add_argument("name")
    parser.add_argument("seeds", nargs="*")
    parser.add_argument("--bind", default="127.0.0.1:0", metavar="HOST:PORT")
    parser.add_argument("--label", default="")
    parser.add_argument("--keys", metavar="FILE")
    uvloop.run(_run(parser.parse_args()))


if __name__ == "__main__":
    main()
