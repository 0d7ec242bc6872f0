"""What the readers of events do about positions that a recovery or a repair has given up; pure.

A *loss* is a range of a billion positions or more. Its first ones may have had events, and new
events follow it (docs/design/failures.md)::

    ... surviving events | lost events ...... never used | new events ...
                         ^ start                         ^ stop

A reader passes a loss in one step. So a position between the two bounds is from before the loss,
and its reader has seen history that the store no longer has. Losses are listed in order.
"""

from collections.abc import Sequence

from quorumlog.errors import HistoryLost


def check_position(position: int, losses: Sequence[range]) -> None:
    """Raise HistoryLost if the event before ``position`` is lost."""
    for loss in losses:
        if loss.start < position < loss.stop:
            raise HistoryLost(position, loss.start, loss.stop)


def past_loss(position: int, losses: Sequence[range]) -> int:
    """``position``, or the end of the loss that a read has entered there."""
    return next((loss.stop for loss in losses if loss.start < position < loss.stop), position)


def last_positions(first: int, end: int, count: int, losses: Sequence[range]) -> range:
    """The next step of a backward search: the last consecutive positions of ``[first, end)`` that
    are not lost, at most ``count``. Empty if there are none."""
    for loss in reversed(losses):
        if loss.stop < end:
            first = max(first, loss.stop)
        else:
            end = min(end, loss.start)
    return range(max(first, end - count), end)
