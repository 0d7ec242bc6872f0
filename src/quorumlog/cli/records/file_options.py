"""The options of ``quorumlog produce`` that say how to read a file.

:func:`file_options` adds them to the command, and their callbacks check each value. Most options
apply only to some formats. The format may be known only when the file is open, so
:func:`check_options_apply` comes later, and refuses an option that would be ignored.
"""

import re
from collections.abc import Callable
from datetime import UTC, datetime, tzinfo
from typing import Any, Final

import click

from quorumlog.cli.connect import Command

_ROWS: Final = ("csv", "jsonl", "parquet")
_FORMATS_OF: Final = {
    "key_sep": ("lines",),
    "repartition": ("json",),
    "quote": ("csv",),
    "ambiguous_time": _ROWS,
    "encoding": ("lines", "csv", "jsonl", "json"),
    **dict.fromkeys(("key_field", "time_field", "time_format", "time_zone"), _ROWS),
    **dict.fromkeys(("separator", "decimal", "header_line", "nulls", "types"), ("csv",)),
}
"""For each option: the formats to which it applies."""
_WRITTEN: Final = "quorumlog.written."
"""With the name of an option: the key of its value as the user wrote it, in ``Context.meta``."""


def check_options_apply(format: str) -> None:
    """Raise UsageError if the running command has an option that ``format`` would ignore."""
    context = click.get_current_context()
    for option in context.command.params:
        name = option.name or ""
        is_given = context.get_parameter_source(name) is click.core.ParameterSource.COMMANDLINE
        if is_given and format not in _FORMATS_OF.get(name, (format,)):
            raise click.UsageError(
                f"{option.opts[0]} applies to --input {' or '.join(_FORMATS_OF[name])}, but the "
                f"input is read as {format}"
            )
    given = context.params
    has_times = given["time_field"] is not None or "time" in given["types"].values()
    if (given["time_format"] or given["time_zone"]) and not has_times:
        raise click.UsageError("--time-format and --time-zone need --time-field")
    if given["ambiguous_time"] and not given["time_zone"]:
        raise click.UsageError("--ambiguous-time needs --time-zone")


def given_arguments(format: str) -> list[str]:
    """Return the options for reading that the running command has, if they apply to ``format``.

    ``set_aside.py`` puts them into the command that it suggests for importing the corrected rows of
    ``--store-rejects``. That file is always in UTF-8, so ``--encoding`` is left out.
    """
    context = click.get_current_context()
    arguments = []
    for option in context.command.params:
        name = option.name or ""
        if name == "encoding" or format not in _FORMATS_OF.get(name, ()):
            continue
        value = context.meta.get(_WRITTEN + name, context.params[name])
        for item in value if isinstance(value, tuple) else [value]:
            if item is True:
                arguments.append(option.opts[0])
            elif item is not None and item is not False:
                arguments += [option.opts[0], str(item)]
    return arguments


def _parsed(parse: Callable[[Any], object]) -> Callable[[click.Context, Any, Any], object]:
    """Return the callback of an option that ``parse`` checks and converts.

    The callback also keeps the value as the user wrote it, for :func:`given_arguments`.
    """

    def callback(context: click.Context, option: Any, value: Any) -> object:
        context.meta[_WRITTEN + option.name] = value
        return None if value is None else parse(value)

    return callback


def _key_separator(text: str) -> str:
    if not text:
        raise click.BadParameter("the separator must not be empty", param_hint="--key-sep")
    return text


def _time_format(text: str) -> str:
    from quorumlog.cli.files.times import NANOSECONDS, ORDERS

    if "%" not in text and text not in (*ORDERS, *NANOSECONDS):
        raise click.BadParameter(f"{text!r} is not dmy, mdy, s, ms, us, ns, or a pattern with %")
    if "%Z" in text:
        # strptime accepts the name of a zone, and then drops it.
        raise click.BadParameter("%Z is not supported: write the name itself, and pass --time-zone")
    # The letter of each directive, without flags such as the minus of %-d.
    # The letters in "YyGcxDF" include a year.
    directives = set(re.findall("%[-_0^#EO]?(.)", text))
    if "%" in text and directives.isdisjoint("YyGcxDF"):
        raise click.BadParameter(
            f"{text!r} has no year, so all times would be in 1900: add the year to the file, and "
            "%Y to the pattern"
        )
    if "I" in directives and directives.isdisjoint("pP"):
        raise click.BadParameter(f"{text!r} has %I without AM or PM: add %p, or write %H")
    return text


def _time_zone(text: str) -> tzinfo | None:
    from zoneinfo import ZoneInfo

    try:
        if text.startswith(("+", "-")):
            return datetime.strptime(text, "%z").tzinfo
        return UTC if text.upper() == "UTC" else ZoneInfo(text)
    except (LookupError, ValueError, OSError):
        raise click.BadParameter(
            f"{text!r} is not UTC, an offset like +01:00, or a known zone like Europe/Berlin"
        ) from None


def _encoding(text: str) -> str:
    try:
        "a".encode(text)
    except (LookupError, ValueError):
        raise click.BadParameter(f"{text!r} is not an encoding like utf-8 or cp1252") from None
    return text


def _separator(text: str) -> str:
    if text in ("tab", "\\t"):
        return "\t"
    if not re.fullmatch('[^"\r\n]', text):
        raise click.BadParameter(f"{text!r} is not tab, or one character other than a quote")
    return text


def _quote(text: str) -> str:
    if not re.fullmatch(r"\S?", text):
        raise click.BadParameter(f"{text!r} is not empty, or one character other than a space")
    return text


def _types(settings: tuple[str, ...]) -> dict[str, str]:
    for setting in settings:
        if not setting.endswith(("=text", "=time")):
            raise click.BadParameter(f"{setting!r} is not COLUMN=text or COLUMN=time")
    return dict(setting.rsplit("=", 1) for setting in settings)


_OPTIONS: Final = (
    click.option(
        "--input",
        "format",
        type=click.Choice(["lines", *_ROWS, "json"]),
        help="Read this format. lines: the exact bytes of each line are a value, with any byte "
        "order mark and carriage return. csv, jsonl, parquet: each row becomes a JSON object. "
        "json: whole records, as `consume --output json` prints them.",
    ),
    click.option(
        "--key-sep",
        metavar="S",
        callback=_parsed(_key_separator),
        help="Split each line into key and value at the first S. Blank lines are skipped.",
    ),
    click.option("--key-field", metavar="NAME", help="Take the key from this field of each row."),
    click.option(
        "--time-field", metavar="NAME", help="Take the event time from this field of each row."
    ),
    click.option(
        "--time-format",
        metavar="FORMAT",
        callback=_parsed(_time_format),
        help="Read dates in the order dmy or mdy, numbers as s, ms, us or ns since 1970, or times "
        "by a pattern of strptime.",
    ),
    click.option(
        "--time-zone",
        metavar="ZONE",
        callback=_parsed(_time_zone),
        help="Use this zone for times that have none: UTC, +01:00, Europe/Berlin.",
    ),
    click.option(
        "--ambiguous-time",
        type=click.Choice(["earliest", "latest"]),
        help="How to read a time that occurs twice when daylight saving ends, if the row order "
        "does not tell.",
    ),
    click.option(
        "--encoding",
        metavar="NAME",
        callback=_parsed(_encoding),
        help="Decode text in this encoding, such as cp1252 or utf-16. With --input lines, the "
        "lines are stored as UTF-8, without carriage returns at their ends. [default: utf-8]",
    ),
    click.option(
        "--separator",
        metavar="C",
        callback=_parsed(_separator),
        help="CSV delimiter. Comma, semicolon, tab and bar are detected.",
    ),
    click.option(
        "--quote",
        metavar="C",
        callback=_parsed(_quote),
        help="CSV quote character. '': no quoting, which is detected for files with tabs or bars.",
    ),
    click.option(
        "--decimal",
        type=click.Choice([".", ","]),
        help="Read numbers in CSV with this decimal mark.",
    ),
    click.option(
        "--header-line",
        type=click.IntRange(0),
        metavar="N",
        help="Read the CSV header from line N, and skip the lines above. 0: no header.",
    ),
    click.option(
        "--null",
        "nulls",
        metavar="TEXT",
        multiple=True,
        help="Read only this text and empty cells of CSV as null. Repeatable.",
    ),
    click.option(
        "--type",
        "types",
        metavar="COLUMN=text|time",
        multiple=True,
        callback=_parsed(_types),
        help="Keep a CSV column as text, or convert its times to ISO 8601. Repeatable.",
    ),
    click.option(
        "--repartition",
        is_flag=True,
        help="Ignore the partitions of --input json, and choose them by key.",
    ),
)


def file_options(command: Command) -> Command:
    """Add an option for each field of ``ReadOptions``."""
    # Decorators apply from the bottom up, so this keeps the order in the help.
    for option in reversed(_OPTIONS):
        command = option(command)
    return command
