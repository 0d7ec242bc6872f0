"""Where the logs of an application are: in a directory, in a cluster or in memory."""

import itertools
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, NamedTuple

from quorumlog._base.runtime.system import real_path, refuse_address
from quorumlog._shared.net.tls.settings import Tls
from quorumlog._shared.permissions.tokens import chosen_token, digest_of
from quorumlog.embedded import open as open_log
from quorumlog.errors import ConfigError
from quorumlog.eventstore.ports import EventLog
from quorumlog.log.cleaning.compaction_plan import Compaction

_IN_MEMORY: Final = ":memory:"
_NUMBERS: Final = itertools.count()


class Place(NamedTuple):
    """A directory, a cluster or a memory in which an application keeps its logs.

    Attributes:
        name: two places with the same name have the same logs.
        open: opens the log with this name. It is created if it does not exist. With a compaction,
            it need not keep the older records of a key.
        records_losses: its logs know which records a recovery or a repair has given up.
    """

    name: str
    open: Callable[[str, Compaction | None], EventLog]
    records_losses: bool = False


def place_of(path: str | None, servers: str | None, environment: Mapping[str, str]) -> Place:
    """The place that the settings ``QUORUMLOG_PATH`` and ``QUORUMLOG_SERVER`` choose.

    The path has priority, because ``QUORUMLOG_SERVER`` also belongs to the command line.
    ``environment`` has the settings for TLS, and the token.
    """
    if path and path != _IN_MEMORY:
        refuse_address("QUORUMLOG_PATH", path)
        directory = real_path("QUORUMLOG_PATH", path)
        return Place(directory, partial(_open_directory, directory))
    if servers and not path:
        tls = Tls.from_environment(environment)
        token = chosen_token(None, environment)
        # Applications with different credentials must not share a client.
        name = servers if tls is None else f"{servers} as {tls.cert}"
        if token:
            name += f" with token {digest_of(token)[:16]}"
        return Place(name, partial(_open_topic, servers, tls, token), records_losses=True)
    if not path:
        raise ConfigError(
            "neither QUORUMLOG_SERVER nor QUORUMLOG_PATH is set, so the events would not be "
            "stored: set QUORUMLOG_SERVER to an address such as file:data/. For a test in memory, "
            f"set QUORUMLOG_PATH to {_IN_MEMORY}"
        )
    return Place(f"{_IN_MEMORY}{next(_NUMBERS)}", _open_in_memory)


def _open_directory(parent: str, name: str, compaction: Compaction | None) -> EventLog:
    return open_log(f"{parent}/{name}", key_index=True, compaction=compaction)


def _open_in_memory(name: str, compaction: Compaction | None) -> EventLog:
    return open_log(None, key_index=True, compaction=compaction)


def _open_topic(
    servers: str, tls: Tls | None, token: str, name: str, compaction: Compaction | None
) -> EventLog:
    # Imported here, because most programs do not need gRPC. Topics have no compaction.
    from quorumlog.client.blocking.topic_log import ConnectedTopicLog
    from quorumlog.local.connect import connect_async

    return ConnectedTopicLog(connect_async(servers, tls=tls, token=token), name)
