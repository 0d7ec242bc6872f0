"""Refuses messages of which FastStream's serializers would publish something else.

They write a secret as asterisks, and infinity and NaN in a field as ``null``. The message is not
decoded with its own class and compared: a subscriber may use any class for it.
"""

import json
from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from math import isfinite
from typing import Any, Final

from quorumlog import InvalidArgument
from quorumlog._base.read_back import field_name

_MASK: Final = "**********"


def check_nothing_is_lost(body: Any, value: bytes, content_type: str | None) -> None:
    """Raise InvalidArgument if ``value`` has a placeholder where ``body`` has data."""
    if content_type == "application/json" and (b"null" in value or _MASK.encode() in value):
        _check(body, json.loads(value), "")


def _check(given: Any, written: Any, path: str) -> None:
    """Compare the ``given`` value with the JSON that was ``written`` for it, part by part.

    ``path`` names the part, for the error.
    """
    if hasattr(given, "model_dump"):
        given = given.model_dump(by_alias=True)
    elif is_dataclass(given):
        given = {each.name: getattr(given, each.name) for each in fields(given)}
    if isinstance(given, Mapping) and isinstance(written, dict):
        for key, part in given.items():
            if str(key) in written:
                _check(part, written[str(key)], f"{path}{field_name(key)}: ")
    elif isinstance(given, list | tuple) and isinstance(written, list):
        for index, (part, written_part) in enumerate(zip(given, written, strict=False)):
            _check(part, written_part, f"{path}{field_name(index)}: ")
    elif isinstance(given, float) and not isfinite(given) and written is None:
        raise _lost(path, f"{given} would be published as null: use a finite number, or None")
    elif hasattr(given, "get_secret_value") and written == _MASK:
        raise _lost(
            path, "the secret would be published as asterisks: exclude it, or add a serializer"
        )


def _lost(path: str, problem: str) -> InvalidArgument:
    return InvalidArgument(f"the message cannot be published as it is: {path}{problem}")
