"""Opens the bucket that a URL or a path names.

Such a *location* comes from the setting ``object_storage``, or from a command that takes or
restores backups. It is ``s3://BUCKET/FOLDER``, the same with ``gs`` or ``az``, a ``file://`` URL,
or a path. The library for the clouds is optional, so it is imported only when a location needs it.
"""

from typing import Final
from urllib.parse import unquote, urlsplit

from quorumlog._base.ports import Bucket, Disk, Executor
from quorumlog._base.runtime.system import absolute_path
from quorumlog._shared.net.buckets.folder import FolderBucket
from quorumlog.errors import ConfigError

_CLOUD_SCHEMES: Final = ("s3", "gs", "az", "abfs", "abfss")


def is_cloud(location: str) -> bool:
    """Whether ``location`` is the URL of a bucket at a provider, and not a folder."""
    return location.partition("://")[0].lower() in _CLOUD_SCHEMES and "://" in location


def resolved_location(name: str, location: str) -> str:
    """Return ``location`` as the URL of a bucket, or as an absolute path.

    Args:
        name: of the argument or setting, for the error.

    Raises:
        ConfigError: it is neither. The error does not quote a URL, which may contain a secret.
    """
    if "://" not in location:
        return absolute_path(name, location)
    try:
        url = urlsplit(location)
    except ValueError:
        raise ConfigError(f"{name} is not a valid URL") from None
    if url.scheme == "file" and url.netloc in ("", "localhost"):
        return absolute_path(name, unquote(url.path))
    if url.scheme not in _CLOUD_SCHEMES or not url.netloc:
        raise ConfigError(
            f"{name} must be a folder, or begin with s3://BUCKET, gs://BUCKET or az://CONTAINER. "
            "For another provider of S3, set AWS_ENDPOINT_URL"
        )
    if url.query or url.fragment or ":" in url.netloc:
        raise ConfigError(
            f"{name} must name only a bucket and a folder in it. Set the endpoint and the "
            "credentials in the environment, such as AWS_ENDPOINT_URL and AWS_ACCESS_KEY_ID"
        )
    return f"{url.scheme}://{url.netloc}{url.path.rstrip('/')}"


def open_bucket(name: str, location: str, disk: Disk, executor: Executor) -> Bucket:
    """Return the bucket at ``location``, without a request to it. Only a folder uses ``disk`` and
    ``executor``.

    Raises:
        ConfigError: as :func:`resolved_location`, or the library is not installed.
    """
    location = resolved_location(name, location)
    if not is_cloud(location):
        return FolderBucket(location, disk, executor)
    try:
        from quorumlog._shared.net.buckets.cloud import CloudBucket
    except ImportError as error:
        raise ConfigError(
            f"{name} is a bucket, which needs obstore: run "
            "`pip install 'quorumlog[object-storage]'`"
        ) from error
    return CloudBucket(location)
