"""The defaults of the client's arguments. A client imports the code that uses them only later."""

from typing import Final

PROXY_BODY_BYTES: Final = 1024 * 1024
"""By default, nginx ends a call whose requests together are larger."""
PREFIX_BYTES: Final = 5
"""gRPC adds these to each request."""

DEFAULT_BATCH_BYTES: Final = PROXY_BODY_BYTES - 1024
"""Maximum size of a batch, unless a single record is larger. It leaves room for the other fields of
its request."""

DEFAULT_BUFFER_BYTES: Final = 32 * 1024 * 1024
DEFAULT_DELIVERY_TIMEOUT_S: Final = 120.0

DEFAULT_FETCH_BYTES: Final = 1024 * 1024
DEFAULT_PREFETCH_BYTES: Final = 48 * 1024 * 1024
DEFAULT_RETRY_TIMEOUT_S: Final = 120.0

GROUP_COMMIT_S: Final = 5.0
"""``work`` commits a group at this interval, unless the program passes ``auto_commit_s``."""
DEFAULT_REJOIN_S: Final = 60.0

DEFAULT_TTL_S: Final = 10.0
DEFAULT_REQUEST_TIMEOUT_S: Final = 30.0
DEFAULT_CONNECT_TIMEOUT_S: Final = 5.0

LAST_DELIVERY_S: Final = 5.0
"""How long buffered records get after an exception, in the client's ``close``, and at the end of
the program. That outlasts an election, and is half of what Docker grants after SIGTERM."""
