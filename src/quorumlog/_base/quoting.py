"""Puts text that others have chosen into messages, so that it stays text.

A group id, for example, can be any text, and an operator sees it on a terminal and pastes it into a
shell. :func:`escaped` is for the terminal, and :func:`command_line` for bash, zsh and fish.
"""

import re
from collections.abc import Iterable
from itertools import takewhile
from typing import Final

# `re` compiles these at their first use, because every program imports this module.
_PLAIN_WORD: Final = r"(?![=%])[\w@%+=:,./-]+"
"""Needs no quotes. At the start of a word, zsh expands ``=``, and fish ``%``."""
_QUOTED_PART: Final = r"['\\]|[^'\\]+"
_OUTSIDE_OF_QUOTES: Final = {"'": '"\'"', "\\": "\\\\"}
"""In fish, a backslash escapes even between single quotes, and so could end them early."""
_SPECIAL_IN_PRINTF: Final = rb"\A-|[^\w./:-]"


def escaped(data: str | bytes, keep: str = "") -> str:
    """Return ``data`` as text that is safe on a terminal: with escapes for bytes that are not
    UTF-8, and for control and invisible characters except those in ``keep``."""
    text = data if isinstance(data, str) else data.decode(errors="backslashreplace")
    if text.isprintable():
        return text
    return "".join(
        each if each.isprintable() or each in keep else each.encode("unicode_escape").decode()
        for each in text
    )


def command_line(template: str, *values: object, options: Iterable[str] = ()) -> str:
    """Return a command to paste into a shell, with one of ``values`` for each word ``{}``.

    ``template`` has the command, then its arguments, and then its options. ``options`` has the
    words of further ones. If an argument begins with a dash, the arguments move behind ``--``, so
    add nothing to the result.
    """
    parts = template.split()
    remaining = iter(values)
    texts = [str(next(remaining)) if part == "{}" else part for part in parts]
    words = [
        shell_word(text) if part == "{}" else part for part, text in zip(parts, texts, strict=True)
    ]
    words += map(shell_word, options)
    before_options = list(takewhile(lambda part: not part.startswith("--"), parts))
    end = len(before_options)
    if not any(text.startswith("-") for text in texts[:end]):
        return " ".join(words)
    start = before_options.index("{}")
    return " ".join([*words[:start], *words[end:], "--", *words[start:end]])


def shell_words(words: Iterable[str]) -> str:
    """Quote each of ``words``, and join them."""
    return " ".join(map(shell_word, words))


def shell_word(text: str) -> str:
    """Quote ``text`` as one word. The result is printable, and has no backtick, which would end a
    command in a message. For an argument of ``quorumlog``, use :func:`command_line`."""
    if re.fullmatch(_PLAIN_WORD, text, re.ASCII):
        return text
    # No argument can contain NUL. Shells drop it, which would leave another name.
    text = text.replace("\0", r"\x00")
    if text.isprintable() and "`" not in text:
        parts = re.findall(_QUOTED_PART, text) or [""]
        return "".join(_OUTSIDE_OF_QUOTES.get(part, f"'{part}'") for part in parts)
    data = _bytes_of(text)
    octal = re.sub(_SPECIAL_IN_PRINTF, lambda byte: b"\\%03o" % ord(byte[0]), data).decode()
    # Only the second form works in fish, but it drops line breaks at the end.
    return f"$'{octal}'" if text.endswith("\n") else f"\"$(printf '{octal}')\""


def _bytes_of(text: str) -> bytes:
    try:
        return text.encode(errors="surrogateescape")  # as in a path that is not UTF-8
    except UnicodeEncodeError:
        return text.encode(errors="backslashreplace")
