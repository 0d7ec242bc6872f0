"""Removes secrets from the texts of a debug bundle.

A *bundle* is the ZIP file that ``quorumlog debug bundle`` writes (``bundle.py``). Its parts should
have no secrets. This module removes the secrets that a user has put into a setting, or that another
program has written to a log. The command passes each JSON part to ``of_document``, and each part
that is text to ``of_log``.
"""

import os
import re
from contextlib import suppress
from typing import Any, Final

REDACTED: Final = "[redacted]"

_MAX_KEY_FILE_BYTES: Final = 1024 * 1024
_MIN_SECRET_CHARACTERS: Final = 8
"""The removal of a shorter text would damage the bundle."""

_KEY: Final = re.compile(r"[A-Za-z0-9+/]{22,}={0,2}")
_SECRET_NAMES: Final = "password|passwd|secret|(?:api|access|secret)[_-]?key"
_VALUE: Final = r"""(?:"(?:[^"\\\n]|\\.)*"|'[^'\n]*'|\\"[^"\n]*"|[^\s,;&]+)"""

# The first group of each pattern is kept. Repetitions that can fail are bounded, so that the time
# is linear.
_FORMS: Final = [
    re.compile(pattern, re.MULTILINE)
    for pattern in (
        r"()ql[tn]_[\w-]{20,}",  # a token of quorumlog
        r"()-----BEGIN [A-Z ]{0,20}PRIVATE KEY-----(?s:.{0,16384}?-----END [A-Z ]{1,40}-----)?",
        r"()^[A-Za-z0-9+/]{64}\r?$",  # a line of a PEM block that was cut
        r"()(?:[A-Za-z0-9+/]{43}=|[A-Za-z0-9+/]{22}==)",  # keys of 32 and 16 bytes
        r"(?i)(\bBearer |authorization\W{1,6}Basic )[\w.~+/=-]{8,}",
        r"(://[^\s:/@]{0,256}:)[^\s]{1,256}(?=@)",  # the password in a URL
        rf"""(?i)((?:{_SECRET_NAMES})\\?["']? ?[=:] ?){_VALUE}""",
    )
]
_NAMED_TOKEN: Final = re.compile(rf"""(?i)((?<!fencing_)token\\?(?:=|["']: ?)){_VALUE}""")


class Redaction:
    """Replaces the secrets that it has been told, and text in the usual forms of secrets."""

    def __init__(self) -> None:
        self._secrets: set[str] = set()

    def add_secret(self, secret: str) -> None:
        secret = secret.strip()
        if len(secret) >= _MIN_SECRET_CHARACTERS:
            self._secrets.add(secret)

    def add_key_file(self, path: str) -> None:
        """Learn the Base64 texts in a file of keys, if this user can read it."""
        if os.path.isfile(path):
            with suppress(OSError), open(path, encoding="ascii", errors="replace") as file:
                self._secrets.update(_KEY.findall(file.read(_MAX_KEY_FILE_BYTES)))

    def of_text(self, text: str) -> str:
        # The longest first: removing a secret that is part of another would leave the rest of that
        # one.
        for secret in sorted(self._secrets, key=len, reverse=True):
            text = text.replace(secret, REDACTED)
        for form in _FORMS:
            text = form.sub(rf"\1{REDACTED}", text)
        return text

    def of_log(self, text: str) -> str:
        """Also replaces each value named ``token``. In other parts, that is the name of a token."""
        return _NAMED_TOKEN.sub(rf'\1"{REDACTED}"', self.of_text(text))

    def of_document(self, value: Any) -> Any:
        if isinstance(value, dict):
            return {
                self.of_document(key): self.of_document(member) for key, member in value.items()
            }
        if isinstance(value, list | tuple):
            return [self.of_document(item) for item in value]
        return self.of_text(value) if isinstance(value, str) else value
