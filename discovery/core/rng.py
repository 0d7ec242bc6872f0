"""The source of randomness of the core, which ``random.Random`` implements."""

from collections.abc import Callable, Sequence
from typing import Final, Protocol, TypeVar

T = TypeVar("T")

_DRAWS_PER_ITEM: Final = 4


class Rng(Protocol):
    """The part of ``random.Random`` that the gossip core needs."""

    def randrange(self, stop: int, /) -> int: ...

    def random(self) -> float: ...


def shuffle(items: list[T], rng: Rng) -> None:
    """Shuffle ``items`` in place (Fisher and Yates)."""
    for last in range(len(items) - 1, 0, -1):
        other = rng.randrange(last + 1)
        items[last], items[other] = items[other], items[last]


def choose(items: Sequence[T], count: int, wanted: Callable[[T], bool], rng: Rng) -> list[T]:
    """Return ``count`` random items that are ``wanted``, or all of them if there are fewer.

    This draws a few items from a long sequence, and examines all only if too few of those are
    wanted.
    """
    draws = _DRAWS_PER_ITEM * count
    if len(items) > draws:
        drawn: dict[int, T] = {}
        for _ in range(draws):
            index = rng.randrange(len(items))
            if index not in drawn and wanted(items[index]):
                drawn[index] = items[index]
                if len(drawn) == count:
                    return list(drawn.values())
    chosen = [item for item in items if wanted(item)]
    shuffle(chosen, rng)
    return chosen[:count]
