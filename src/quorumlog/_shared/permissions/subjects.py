"""Finds the principal of a certificate by its subject, in the form of RFC 2253."""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from quorumlog._shared.permissions.rules import WILDCARD, check_principal
from quorumlog.errors import InvalidArgument

_MAX_PATTERN_CHARACTERS: Final = 1000
_ATTRIBUTE: Final = re.compile(r"(?:\\.|[^\\,+])+", re.DOTALL)
_REFERENCE: Final = re.compile(r"\$([1-9])")

_SHORT_NAMES: Final = {
    "commonName": "CN",
    "countryName": "C",
    "domainComponent": "DC",
    "givenName": "GN",
    "localityName": "L",
    "organizationName": "O",
    "organizationalUnitName": "OU",
    "stateOrProvinceName": "ST",
    "streetAddress": "street",
    "surname": "SN",
    "userId": "UID",
}


@dataclass(frozen=True, slots=True)
class SubjectRule:
    """Gives a principal to the certificates whose subject matches a pattern. Pass these rules to
    ``client.permissions.set_subject_rules``. What a principal may do is a ``Rule``.

    Attributes:
        pattern: all attributes of a subject in their order, such as ``CN=*,O=Example``. The value
            ``*`` matches any value.
        principal: ``$1`` is replaced by what the first ``*`` has matched, and so on.

    Raises:
        InvalidArgument: one of these is invalid.
    """

    pattern: str
    principal: str

    def __post_init__(self) -> None:
        pattern = self.pattern
        is_text = isinstance(pattern, str) and pattern.isascii() and pattern.isprintable()
        wanted = _attributes(pattern) if is_text and len(pattern) <= _MAX_PATTERN_CHARACTERS else []
        if not wanted or not all(_is_pattern(*each) for each in wanted):
            raise InvalidArgument(
                "a pattern must be a subject as `quorumlog whoami` prints it, with * in place of "
                f"whole values, such as CN=*,O=Example, not {pattern!r:.200}"
            )
        check_principal(self.principal)
        wildcards = sum(value == WILDCARD for _, value in wanted)
        if any(int(number) > wildcards for number in _REFERENCE.findall(self.principal)):
            raise InvalidArgument(
                f"the principal {self.principal} refers to a * that {pattern} does not have"
            )

    def principal_of(self, subject: str) -> str | None:
        """Return None if ``subject`` does not match."""
        wanted, found = _attributes(self.pattern), _attributes(subject)
        if [name for name, _ in wanted] != [name for name, _ in found]:
            return None
        matched = []
        for (_, pattern), (_, value) in zip(wanted, found, strict=True):
            if pattern == WILDCARD:
                matched.append(value)
            elif pattern != value:
                return None
        return _REFERENCE.sub(lambda reference: matched[int(reference[1]) - 1], self.principal)


def principal_of(subject: str, rules: Sequence[SubjectRule]) -> str:
    """Return the principal by the first rule that matches. Without rules, it is the common name.

    Raises:
        InvalidArgument: the certificate has no valid principal.
    """
    if rules:
        names = [name for rule in rules if (name := rule.principal_of(subject)) is not None][:1]
    else:
        names = [value for name, value in _attributes(subject) if name == "CN"]
    if len(names) != 1:
        raise InvalidArgument(
            "no subject rule matches it" if rules else "it must have exactly one common name"
        )
    check_principal(names[0])
    return names[0]


def subject_text(subject: Iterable[Sequence[tuple[str, str]]]) -> str:
    """Return a subject of the module ``ssl`` in the form that gRPC reports."""
    return ",".join(
        "+".join(f"{_SHORT_NAMES.get(name, name)}={_escaped(value)}" for name, value in part[::-1])
        for part in list(subject)[::-1]
    )


def _escaped(value: str) -> str:
    encoded, parts = value.encode(), []
    for at, byte in enumerate(encoded):
        is_at_edge = (at == 0 and byte in b"# ") or (at == len(encoded) - 1 and byte in b" ")
        if not 0x20 <= byte < 0x7F:
            parts.append(f"\\{byte:02X}")
        else:
            parts.append(f"\\{byte:c}" if is_at_edge or byte in b',+"\\<>;' else f"{byte:c}")
    return "".join(parts)


def _attributes(subject: str) -> list[tuple[str, str]]:
    """Return names and values. The values keep their escapes."""
    return [each.partition("=")[::2] for each in _ATTRIBUTE.findall(subject)]


def _is_pattern(name: str, value: str) -> bool:
    return name.isalnum() and bool(value) and (value == WILDCARD or WILDCARD not in value)
