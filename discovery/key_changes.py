"""Changes of the gossip keys at run time, by the key file or by a Serf agent."""

import asyncio
import base64
from typing import Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.threads import to_thread
from quorumlog.discovery.core.output import KeyChange
from quorumlog.discovery.keyring import GossipKeys
from quorumlog.discovery.wire.serf_messages import KeyAnswer
from quorumlog.errors import ConfigError, InvalidArgument

_log = get_logger(__name__)

NOT_ENCRYPTED: Final = "the gossip of this node is not encrypted, so it has no keys to change"
"""The answer to key queries unless all messages are encrypted. Otherwise, any host could ask for
the keys or read the answer."""


async def watch_key_file(keys: GossipKeys, interval_s: float) -> None:
    """Load the key file whenever it has changed, until cancelled.

    An invalid file changes nothing and is logged once. A thread reads the file.
    """
    while True:
        await asyncio.sleep(interval_s)
        try:
            if await to_thread(keys.refresh):
                _log.info("gossip_keys_changed", keys=len(keys.keys))
        except ConfigError as error:
            _log.warning("gossip_keys_unusable", error=str(error))
        except Exception:
            # Continue, or the next rotation of the keys would fail.
            _log.exception("gossip_key_check_failed")


async def change_keys(keys: GossipKeys, change: KeyChange, key: bytes) -> KeyAnswer:
    """Carry out a key query, with file access on a thread, and return the result."""
    try:
        match change:
            case KeyChange.LIST:
                listed = tuple(base64.b64encode(each).decode() for each in keys.keys)
                return KeyAnswer(True, keys=listed, primary=listed[0])
            case KeyChange.INSTALL:
                await to_thread(keys.install, key)
            case KeyChange.USE:
                await to_thread(keys.use, key)
            case KeyChange.REMOVE:
                await to_thread(keys.remove, key)
    except (ConfigError, InvalidArgument) as error:
        _log.warning("gossip_key_change_refused", change=change.value, error=str(error))
        return KeyAnswer(False, str(error))
    _log.info("gossip_keys_changed", change=change.value, keys=len(keys.keys))
    return KeyAnswer(True)
