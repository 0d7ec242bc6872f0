"""Tells whether, until when and how a topic that was just deleted can be brought back."""

from collections.abc import Callable
from dataclasses import dataclass

from quorumlog._base.quoting import command_line
from quorumlog.client.reports.documents import Document
from quorumlog.protocol._pb import quorumlog_pb2 as pb


@dataclass(frozen=True, slots=True)
class TopicDeletion:
    """The outcome of a deletion, as a sentence or as JSON.

    Attributes:
        response: empty if it was lost. Otherwise its ``kept_until_ms`` is the end of the time for
            ``undelete``, or 0 if the topic is not kept.
    """

    name: str
    response: pb.DeleteTopicResponse

    def note(self, time_text: Callable[[int], str]) -> str:
        """The outcome in a sentence. ``time_text`` formats milliseconds since 1970."""
        response = self.response
        if not response.HasField("kept_until_ms"):
            return "it can be brought back only if `quorumlog topic list --deleted` shows it"
        if not response.kept_until_ms:
            return f"it cannot be brought back, except from a backup: {response.reason}"
        undelete = f"`{command_line('quorumlog topic undelete {}', self.name)}`"
        until = time_text(response.kept_until_ms)
        if response.full_nodes:
            return (
                f"it may be purged at once, because the disk of {', '.join(response.full_nodes)} "
                f"is full. Otherwise {undelete} brings it back until {until}"
            )
        caveat = f", but {response.reason}" if response.reason else ""
        return f"{undelete} brings it back until {until}{caveat}"

    def document(self, time_text: Callable[[int], str]) -> Document:
        """``is_kept`` is None if that is not known, or if a full disk may end it at once."""
        response = self.response
        is_certain = response.HasField("kept_until_ms") and not response.full_nodes
        return {
            "deleted": self.name,
            "is_kept": bool(response.kept_until_ms) if is_certain else None,
            "kept_until_ms": response.kept_until_ms or None,
            "note": self.note(time_text),
        }
