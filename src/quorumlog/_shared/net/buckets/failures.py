"""Tells the failures of a cloud's store apart, and says what to do about them.

obstore, the library that makes the requests, has the HTTP status and the provider's error code only
in the text of an exception. Its classes differ between calls: a refused list is a ``GenericError``,
and a missing bucket is a ``FileNotFoundError``.

So :meth:`Failure.of` reads that text, and ``cloud.py`` decides by the result. The constants below
are the codes of S3, Google and Azure for each kind of failure.
"""

import re
from dataclasses import dataclass
from typing import Final

from quorumlog._base.ports import BucketRefused, ObjectArchived
from quorumlog.errors import QuorumlogError, Unavailable

_MAX_CAUSE: Final = 400
_STATUS: Final = re.compile(r"(?:status |\()code: ([0-9]{3})")
_CODE: Final = re.compile(r"<Code>(\w+)</Code>")
_MESSAGE: Final = re.compile(r"<Message>([^<]*)")

_MISSING_OBJECT: Final = ("NoSuchKey", "BlobNotFound")
_MISSING_IN_BATCH: Final = "The specified blob does not exist"
"""Azure deletes in batches, and obstore leaves out the codes of their parts."""
_MISSING_BUCKET: Final = ("NoSuchBucket", "ContainerNotFound")
_ARCHIVED: Final = ("InvalidObjectState", "BlobArchived", "BlobBeingRehydrated")
_WRONG_CREDENTIALS: Final = (
    "AuthorizationHeaderMalformed",
    "ExpiredToken",
    "InvalidAuthenticationInfo",
    "InvalidIdentityToken",
    "InvalidToken",
)
"""The codes that come with status 400."""
_WRONG_CLOCK: Final = "RequestTimeTooSkewed"
"""It comes with status 403, and ends without a restart."""
_LOCKED: Final = re.compile("immutab|retention ?policy|object ?lock", re.IGNORECASE)
_NOT_IMPLEMENTED: Final = 501


@dataclass(frozen=True, slots=True)
class Failure:
    """The facts in one exception of obstore.

    Attributes:
        status: that of the response, or 0 if there was none.
        code: the provider's name for the error, or empty.
        cause: the text for messages, without the queries of URLs, which may have signatures.
        is_panic: obstore could not build the request.
    """

    status: int
    code: str
    cause: str
    is_panic: bool

    @classmethod
    def of(cls, error: Exception) -> "Failure":
        # What follows "Debug source:" is a dump of the library's values.
        text = " ".join(str(error).partition("Debug source:")[0].split())
        status = int(_found(_STATUS, text) or 0)
        code = _found(_CODE, text)
        if code:
            message = _found(_MESSAGE, text).partition(" RequestId:")[0].rstrip(".")
            cause = f"{status} {code}: {message}"
        else:
            cause = re.sub(r"\?[^\s)]*=[^\s)]*", "", text) or "it did not answer in time"
        # The class of a panic cannot be imported, so its name is compared.
        return cls(status, code, cause[:_MAX_CAUSE], type(error).__name__ == "RustPanic")

    @property
    def is_missing_object(self) -> bool:
        """Only the store's own word counts. A gateway without its store also answers with 404, and
        so does Azure to a caller without credentials."""
        is_named = self.code in _MISSING_OBJECT or _MISSING_IN_BATCH in self.cause
        return self.status == 404 and is_named

    @property
    def is_final(self) -> bool:
        """Whether the store has answered, and would answer the same again. After such a failure of
        a copy within the store, ``cloud.py`` reports that the store cannot copy the object."""
        is_busy = self.status in (408, 429)
        return self.status == _NOT_IMPLEMENTED or (300 <= self.status < 500 and not is_busy)

    @property
    def refuses_checksum(self) -> bool:
        """Whether an upload may have failed because the provider does not know its checksum header.
        ``cloud.py`` then repeats the upload without it."""
        names_it = "checksum" in self.cause.lower()
        return self.status == _NOT_IMPLEMENTED or (self.status == 400 and names_it)

    def as_error(self, verb: str, url: str) -> QuorumlogError:
        """Return the error that :class:`~quorumlog._base.ports.Bucket` raises for it.

        ``BucketRefused`` lasts until an operator acts. It is a subclass of ``Unavailable``, which
        is the result for all failures that are not recognized here.
        """
        what = f"cannot {verb} {url}: {self.cause}"
        if self.code in _ARCHIVED and verb == "read":
            return ObjectArchived(
                f"{what}. The object is archived: restore it with the tools of the provider, wait "
                "until that is complete, and exclude this folder from the rules that archive"
            )
        if self.code in _MISSING_BUCKET:
            return BucketRefused(f"{what}. Create the bucket, or correct its name or the endpoint")
        if self.is_panic:
            return BucketRefused(
                f"{what}. Check the variables with the credentials, the region and the endpoint "
                "for line breaks and spaces, and restart"
            )
        if self.is_final and _LOCKED.search(f"{self.code} {self.cause}") and verb == "delete":
            return BucketRefused(f"{what}. The bucket locks the object until its retention ends")
        is_denied = self.status in (401, 403) and self.code != _WRONG_CLOCK
        if is_denied or self.code in _WRONG_CREDENTIALS:
            return BucketRefused(
                f"{what}. Allow the credentials to get, put, list and delete objects, or correct "
                "them and the region in the environment and restart"
            )
        return Unavailable(what)


def _found(pattern: re.Pattern[str], text: str) -> str:
    """Return the first group of the first match, or an empty text."""
    match = pattern.search(text)
    return match[1] if match else ""
