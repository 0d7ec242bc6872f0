"""Finds out why a node has refused a connection.

For most causes, gRPC reports only that the socket was closed. So this module connects again with
the module ``ssl``, which names them. It sends no request, only the first bytes of HTTP/2.
"""

import asyncio
import contextlib
import re
import ssl
import time
from typing import Final

from quorumlog._base.runtime.threads import to_thread
from quorumlog._shared.net.addresses import is_ip_address, parse_address
from quorumlog._shared.net.tls.certificates import Certificates, problem_of
from quorumlog.errors import Unavailable

_TIMEOUT_S: Final = 1.0
_TRIAL_S: Final = 3.0
_KEPT_S: Final = 1.0
"""A result is used for this time, because callers repeat their calls many times a second."""

_NO_CONNECTION: Final = "failed to connect to all addresses"
_NOT_REACHED: Final = re.compile("No route|unreachable|timed out|Timeout", re.IGNORECASE)

_SETTINGS_FRAME: Final = b"\x04"
_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(3) + _SETTINGS_FRAME + bytes(5)


def tls_failure(cause: str) -> Unavailable:
    failure = Unavailable(cause)
    failure.is_tls_failure = True
    return failure


class Diagnosis:
    """Examines the failures of connections to one node."""

    def __init__(self, address: str, route: str, certificates: Certificates | None) -> None:
        """``route`` is the ``HOST:PORT`` to connect to for ``address``."""
        self._address = address
        self._route = route
        self._certificates = certificates
        self._cause = ""
        self._examined_s = float("-inf")

    async def check(self, details: str | None) -> None:
        """Raise Unavailable with the cause, if a call has failed because of TLS. The node has not
        received the call then.

        Args:
            details: gRPC's message for the failed call.
        """
        if not details or not self._may_be_tls(details):
            return
        if time.monotonic() > self._examined_s + _KEPT_S:
            self._examined_s = time.monotonic()
            try:
                async with asyncio.timeout(_TIMEOUT_S) as limit:
                    self._cause = await self._examine(limit)
            except TimeoutError:
                self._cause = ""
        if self._cause:
            raise tls_failure(self._cause)

    def _may_be_tls(self, details: str) -> bool:
        if not details.startswith(_NO_CONNECTION) or _NOT_REACHED.search(details):
            return False
        # A name may have several addresses, and gRPC reports only the failure at the last one.
        is_name = not is_ip_address(self._address.rpartition(":")[0])
        return is_name or "Connection refused" not in details

    async def _examine(self, limit: asyncio.Timeout) -> str:
        if self._certificates is not None:
            return await self._examine_tls(self._certificates, limit)
        if await self._serves_clear_text():
            return ""
        try:
            # This context trusts no authority, so any certificate of a server fails.
            await self._serves(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), "localhost")
        except ssl.SSLCertVerificationError:
            return (
                f"{self._address} accepts only TLS: connect with a certificate (--tls-ca, "
                "--tls-cert and --tls-key, or `tls=` in Python)"
            )
        except OSError:
            pass
        return ""

    async def _examine_tls(self, certificates: Certificates, limit: asyncio.Timeout) -> str:
        address = self._address
        files = certificates.files
        name = certificates.server_name(parse_address("a node", address)[0])
        try:
            if await self._serves(certificates.current().client_context, name):
                return ""
        except ssl.SSLCertVerificationError as error:
            return f"the certificate of {address} {problem_of(error, name, files)}"
        except (OSError, ValueError):  # ValueError: TLS does not allow this name
            if not await self._serves_clear_text():
                return ""
            return f"{address} does not use TLS: give that node a certificate, or connect without"
        # In TLS 1.3, the server verifies the client after the client has finished its handshake.
        limit.reschedule(asyncio.get_running_loop().time() + _TRIAL_S)
        problem = await to_thread(certificates.own_problem)
        return f"{address} has refused the certificate: " + (
            problem or f"check that tls_ca of that node has the authority of {files.cert}"
        )

    async def _serves_clear_text(self) -> bool:
        try:
            return await self._serves(None, None)
        except OSError:
            return False

    async def _serves(self, context: ssl.SSLContext | None, name: str | None) -> bool:
        """Return whether the node speaks HTTP/2. Raises OSError if the handshake fails."""
        reader, writer = await asyncio.open_connection(
            *parse_address("a node", self._route), ssl=context, server_hostname=name
        )
        try:
            with contextlib.suppress(OSError, asyncio.IncompleteReadError):
                if not writer.is_closing():
                    writer.write(_PREFACE)
                return (await reader.readexactly(4)).endswith(_SETTINGS_FRAME)
            return False
        finally:
            writer.transport.abort()
