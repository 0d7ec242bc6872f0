"""The defaults of ``work``. Its signatures need them before the rest of the package is imported."""

from typing import Final

DEFAULT_RETRY_DELAY_S: Final = 1.0
DEFAULT_MAX_RETRY_DELAY_S: Final = 600.0
DEFAULT_BATCH_WAIT_S: Final = 0.1
DEFAULT_COMMIT_S: Final = 1.0
DEFAULT_GRACE_S: Final = 20.0
LAST_COMMIT_S: Final = 5.0
"""With the grace period, this is less than the 30 s after which Kubernetes kills a container."""
