"""The comparison as bars, in SVG."""

from collections.abc import Iterator, Sequence
from html import escape
from typing import Final

from bench.peers.results import Comparison
from bench.peers.steps import COLUMNS, Column
from bench.peers.table import Best, best, show

_PANELS_PER_ROW: Final = 2
_PANEL_WIDTH: Final = 440
_LABEL_WIDTH: Final = 170
_VALUE_WIDTH: Final = 90
_BAR_STEP: Final = 20
_BAR_HEIGHT: Final = 13
_TITLE_HEIGHT: Final = 34
_LEGEND_HEIGHT: Final = 34

_STYLE: Final = """\
<style>
  svg { --page: #ffffff; --text: #1f2328; --disk: #0072b2; --memory: #b35900 }
  @media (prefers-color-scheme: dark) {
    svg { --page: #0d1117; --text: #e6edf3; --disk: #56b4e9; --memory: #e69f00 }
  }
  .page { fill: var(--page) }
  text { fill: var(--text) }
  .title { font-weight: bold }
  .disk { fill: var(--disk) }
  .memory { fill: var(--memory) }
</style>"""


def draw(comparison: Comparison) -> str:
    """A panel for each column, with the best figure of each system and durability."""
    kinds = dict.fromkeys((variant.system, variant.on_disk) for variant in comparison.figures)
    panels = {
        column: bars
        for column in COLUMNS
        if (
            bars := [
                it for name, disk in kinds if (it := best(comparison, name, column, on_disk=disk))
            ]
        )
    }
    panel_height = _TITLE_HEIGHT + _BAR_STEP * len(kinds)
    panel_rows = -(-len(panels) // _PANELS_PER_ROW)
    width, height = _PANELS_PER_ROW * _PANEL_WIDTH, _LEGEND_HEIGHT + panel_rows * panel_height + 10
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" '
        'font-family="sans-serif" font-size="12">',
        _STYLE,
        f'<rect class="page" width="{width}" height="{height}"/>',
        *_legend(),
    ]
    for number, (column, bars) in enumerate(panels.items()):
        row, place = divmod(number, _PANELS_PER_ROW)
        top = _LEGEND_HEIGHT + row * panel_height
        lines += _panel(column, bars, place * _PANEL_WIDTH, top)
    return "\n".join([*lines, "</svg>", ""])


def _legend() -> Iterator[str]:
    texts = {
        "disk": "on disk before the acknowledgement",
        "memory": "without fsync (default of the system)",
    }
    for number, (kind, text) in enumerate(texts.items()):
        left = 10 + number * 260
        yield _bar(kind, left, 12, _BAR_HEIGHT)
        yield _text(left + 20, 23, text)


def _panel(column: Column, bars: Sequence[Best], left: int, top: int) -> Iterator[str]:
    scale = (_PANEL_WIDTH - _LABEL_WIDTH - _VALUE_WIDTH) / (max(bar.figure for bar in bars) or 1)
    title = f"{column.title} ({'more' if column.more_is_better else 'less'} is better)"
    yield _text(left + 10, top + 22, title, 'class="title"')
    for number, (figure, variant) in enumerate(bars):
        y = top + _TITLE_HEIGHT + number * _BAR_STEP
        start, length = left + _LABEL_WIDTH, max(1.0, figure * scale)
        yield _text(start - 8, y + 11, f"{variant.system}, {variant.place}", 'text-anchor="end"')
        yield _bar("disk" if variant.on_disk else "memory", start, y, length)
        yield _text(start + length + 6, y + 11, show(figure, column))


def _bar(kind: str, x: float, y: float, length: float) -> str:
    return f'<rect class="{kind}" x="{x}" y="{y}" width="{length:.1f}" height="{_BAR_HEIGHT}"/>'


def _text(x: float, y: float, text: str, attributes: str = "") -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" {attributes}>{escape(text)}</text>'
