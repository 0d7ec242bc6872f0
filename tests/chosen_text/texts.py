"""The texts that a client might choose. All that a shell could run is ``touch marker``."""

import random

FORGED = "forged line"
LONG = "long" + "x" * (32_767 - 4)

_WRITTEN = [
    "plain",
    "billing;touch marker",
    "shop$Default",
    "a$(touch marker)`touch marker`",
    "b\\';touch marker;'",
    'c";touch marker;"!!',
    "d (touch marker) & touch marker > marker",
    "e:f=g@h\\:i",
    "two  spaces ",
    "--help",
    "-x",
    "=sh",
    "~root",
    "%self",
    "*?[a]{b,c}#",
    "'quoted",
    "(other)",
    "=1+1",
    "[bold]<b id=made>%s{}",
    "größe 日本",
    f"break\n{FORGED}\ttab\r",
    "ends\n",
    "\x1b]0;title\x07\x1b[31m\x9b2J\x7f",
    "right\u202eleft\u2066\u200b\u2028\U000e0041",
    "nul\0",
]
_PIECES = [*"\\'\"`$;&|()<>{}*!#~ -:=%\n\t\x1b\u202eé", "touch marker", "$(touch marker)"]
_random = random.Random(1)
_SEEDED = [f"r{number}" + "".join(_random.choices(_PIECES, k=6)) for number in range(6)]

TEXTS = [*_WRITTEN, *_SEEDED, LONG]
ARGUMENTS = [text for text in TEXTS if "\0" not in text]
"""Those that a program can get as an argument."""
NOT_UTF_8 = b"\xff\x9b2J\xc3"


def check_terminal_text(output):
    """Fail if a terminal would obey something in ``output``, or if a text has begun a line."""
    assert [each for each in output if not (each.isprintable() or each in "\n\t")] == []
    assert f"\n{FORGED}" not in output
