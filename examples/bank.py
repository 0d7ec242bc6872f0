"""A bank in an event store: many threads transfer money at once, and the sum never changes.

``python -m examples.bank`` keeps the events in memory, ``python -m examples.bank file:DIR`` in a
directory. Any other address works too.
"""

import random
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import quorumlog
from quorumlog.eventstore import EventStore, EventTypes

types = EventTypes()


@types.event("money-moved")
@dataclass(frozen=True)
class MoneyMoved:
    amount: int


def transfer(store: EventStore, source: str, target: str, amount: int) -> int:
    """Transfer the money if the source has enough. Return the number of conflicts."""
    moves = [(source, MoneyMoved(-amount)), (target, MoneyMoved(amount))]
    conflicts = 0
    while True:
        stream = store.load(source)
        if sum(event.data.amount for event in stream) < amount:
            return conflicts
        try:
            store.append_batch(moves, expected={source: stream.version})
            return conflicts
        except quorumlog.WrongExpectedVersion:
            conflicts += 1  # Another thread was faster: load the account and decide again.


def main(address: str = "memory:") -> None:
    accounts = [f"account-{number}" for number in range(8)]
    with quorumlog.connect(address) as client:
        store = client.event_store("bank", types=types)
        for account in accounts:
            store.append(account, MoneyMoved(100))
        before = sum(event.data.amount for event in store.read_all())

        def transfer_any(_: int) -> int:
            source, target = random.sample(accounts, 2)
            return transfer(store, source, target, random.randint(1, 80))

        with ThreadPoolExecutor(8) as threads:
            conflicts = sum(threads.map(transfer_any, range(200)))
        balances = [sum(event.data.amount for event in store.load(each)) for each in accounts]
    print(f"{before} before, {sum(balances)} after {conflicts} conflicts: {balances}")


if __name__ == "__main__":
    main(*sys.argv[1:2])
