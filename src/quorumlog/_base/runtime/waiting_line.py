"""The order in which the waiting calls of a client or a node begin (docs/design/overload.md)."""

from collections import OrderedDict
from collections.abc import Hashable
from typing import Final, Generic, TypeVar

T = TypeVar("T", bound=Hashable)

_MAX_NEWEST_TURNS: Final = 16
"""The line returns to the order of arrival this soon after calls have stopped giving up."""


class WaitingLine(Generic[T]):
    """A queue in which the clients take turns, each with its oldest call.

    In a line that is longer than its callers' patience, the oldest call is always about to time
    out, and all work would be in vain. So for each call that gives up, one turn goes to the newest.
    """

    def __init__(self) -> None:
        self._clients: OrderedDict[Hashable, OrderedDict[T, None]] = OrderedDict()
        self._newcomers_first: OrderedDict[Hashable, None] = OrderedDict()
        """The same clients, for the turns of the newest calls."""
        self._newest_turns = 0

    def __bool__(self) -> bool:
        return bool(self._clients)

    def has_client(self, client: Hashable) -> bool:
        return client in self._clients

    def add(self, call: T, client: Hashable = None) -> None:
        if client not in self._clients:
            self._clients[client] = OrderedDict()
            self._newcomers_first[client] = None
            self._newcomers_first.move_to_end(client, last=False)
        self._clients[client][call] = None

    def take(self) -> T:
        """Remove and return the call whose turn it is. The line must not be empty."""
        client = next(iter(self._newcomers_first if self._newest_turns else self._clients))
        call, _ = self._clients[client].popitem(last=self._newest_turns > 0)
        self._newest_turns = max(self._newest_turns - 1, 0)
        self._clients.move_to_end(client)
        self._newcomers_first.move_to_end(client)
        self._drop_if_empty(client)
        return call

    def give_up(self, call: T, client: Hashable = None) -> None:
        """Remove ``call``, unless it was taken."""
        if call in self._clients.get(client, ()):
            del self._clients[client][call]
            self._drop_if_empty(client)
            self.note_too_late()

    def note_too_late(self) -> None:
        """Call this if a caller has given up after its turn."""
        if self._clients:
            self._newest_turns = min(self._newest_turns + 1, _MAX_NEWEST_TURNS)

    def _drop_if_empty(self, client: Hashable) -> None:
        if not self._clients[client]:
            del self._clients[client], self._newcomers_first[client]
            if not self._clients:
                self._newest_turns = 0
