"""The tags of events: their limits, their header, and the templates of a class."""

import json
from collections.abc import Iterable, Iterator, Sequence, Set
from datetime import date, datetime
from enum import Enum
from itertools import islice, product
from string import Formatter
from typing import Any, Final
from uuid import UUID

from quorumlog.errors import ConfigError, InvalidArgument
from quorumlog.eventstore.limits import MAX_TAG_BYTES, MAX_TAGS, encoded_name

_PLAIN: Final = (str, int, UUID)


def tag_list(tags: object) -> list[str]:
    """``tags`` as a list of valid tags. Raises InvalidArgument."""
    if isinstance(tags, str | bytes | dict) or not isinstance(tags, Iterable):
        raise InvalidArgument(f'tags must be a list, as in tags=["course:7"], not {tags!r:.100}')
    listed = list(tags)
    for tag in listed:
        encoded_name("a tag", tag, MAX_TAG_BYTES)
    return listed


def tags_header(tags: Iterable[str]) -> bytes:
    """Sorted, so that a repeated append has the same bytes. Raises InvalidArgument."""
    ordered = sorted(set(tags))
    if len(ordered) > MAX_TAGS:
        raise InvalidArgument(f"an event may have at most {MAX_TAGS} tags, but one has more")
    joined = '","'.join(ordered)
    is_plain = joined.isprintable() and "\\" not in joined
    if is_plain and joined.count('"') == 2 * len(ordered) - 2:
        return f'["{joined}"]'.encode()  # in a tenth of the time
    return json.dumps(ordered, ensure_ascii=False, separators=(",", ":")).encode()


class TagTemplate:
    """A text such as ``course:{course_id}``, which makes tags from the fields of an event."""

    def __init__(self, text: str) -> None:
        """Raises ConfigError."""
        try:
            parts = list(Formatter().parse(text))
        except ValueError as error:
            raise ConfigError(f"the tag {text!r} is no valid template: {error}") from None
        for _, name, form, conversion in parts:
            if name is not None and (form or conversion or not name.isidentifier()):
                raise ConfigError(
                    f"the tag {text!r} may have only names of fields in braces, as in "
                    "'course:{course_id}': compute other values in a property"
                )
        self._text = text
        self._fields = list(dict.fromkeys(name for _, name, _, _ in parts if name))

    def tags_of(self, data: Any, type_name: str) -> Iterator[str]:
        """A field with None gives no tag, and one with a list gives one for each item."""
        values = [self._values_of(data, name, type_name) for name in self._fields]
        for chosen in islice(product(*values), MAX_TAGS + 1):
            yield self._text.format_map(dict(zip(self._fields, chosen, strict=True)))

    def _values_of(self, data: Any, name: str, type_name: str) -> list[object]:
        try:
            value = data[name] if isinstance(data, dict) else getattr(data, name)
        except (KeyError, AttributeError) as error:
            raise InvalidArgument(
                f"an event of type {type_name!r} has no field {name!r} for its tag {self._text!r}: "
                "add the field, or set it to None to omit the tag"
            ) from error
        if type(value) in _PLAIN:
            return [value]
        is_list = isinstance(value, Sequence | Set) and not isinstance(value, str | bytes)
        items = value if is_list else [value]
        for item in items:
            if item is not None and not _has_one_text(item):
                raise InvalidArgument(
                    f"the field {name!r} of an event of type {type_name!r} has a "
                    f"{type(item).__name__}, which cannot be in the tag {self._text!r}: use a "
                    "property that returns the same str for equal values, or a StrEnum"
                )
        # By their texts, so that the limit counts different tags.
        return list(dict.fromkeys(f"{item}" for item in items if item is not None))


def _has_one_text(value: object) -> bool:
    """Whether equal values give the same tag, also in the f-string of a query. Times in two zones
    do not, and neither do 1.5 and 1.50."""
    if isinstance(value, Enum):
        return f"{value}" == f"{value.value}"
    return isinstance(value, (*_PLAIN, date)) and not isinstance(value, datetime)
