"""Draws a comparison as SVG: one panel of bars for each workload."""

from collections.abc import Iterator, Sequence
from html import escape
from statistics import median

from interop.benchmarks.comparison.report import Series, by_workload
from interop.benchmarks.markdown import number

COLUMNS, MARGIN, HEADER = 2, 16, 44
PANEL_WIDTH, LABEL_WIDTH, BAR_WIDTH = 368, 112, 178
TITLE_HEIGHT, ROW_HEIGHT, BAR_HEIGHT, PANEL_GAP = 22, 20, 14, 14
# An image cannot see the theme of its page, so it has its own background.
BACKGROUND, BORDER, INK, MILLRACE, PEER = "#fafbfc", "#c9ced6", "#1f2530", "#2f7ed8", "#aab1bc"
CAPTION = "Durable operations per second: median and range. Each panel has its own scale."


def svg(results: Sequence[Series]) -> str:
    groups = list(by_workload(series for series in results if series.workload.group != "tail").values())
    shapes, top = [text(MARGIN, MARGIN + 10, CAPTION)], HEADER
    for first in range(0, len(groups), COLUMNS):
        row = groups[first : first + COLUMNS]
        for column, group in enumerate(row):
            shapes += panel(group, MARGIN + column * PANEL_WIDTH, top)
        top += TITLE_HEIGHT + ROW_HEIGHT * max(map(len, row)) + PANEL_GAP
    width = 2 * MARGIN + COLUMNS * PANEL_WIDTH
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{top}" viewBox="0 0 {width} {top}"',
        f' role="img" font-family="sans-serif" font-size="12" fill="{INK}">',
        f"<title>{CAPTION}</title>",
        f'<rect x="0.5" y="0.5" width="{width - 1}" height="{top - 1}" rx="6"',
        f' fill="{BACKGROUND}" stroke="{BORDER}"/>',
        *shapes,
        "</svg>\n",
    ]
    return "\n".join(lines)


def panel(group: Sequence[Series], left: int, top: int) -> Iterator[str]:
    yield text(left, top + 12, group[0].workload.title, ' font-weight="bold"')
    highest = max((max(series.values("rate")) for series in group if not series.failure), default=1)
    axis, scale = left + LABEL_WIDTH, BAR_WIDTH / highest
    for index, series in enumerate(group):
        y = top + TITLE_HEIGHT + index * ROW_HEIGHT
        baseline = y + BAR_HEIGHT - 3
        yield text(left, baseline, series.label)
        if series.failure:
            yield text(axis, baseline, series.failure, ' font-style="italic"')
            continue
        rates = series.values("rate")
        length, low, high = median(rates) * scale, axis + min(rates) * scale, axis + max(rates) * scale
        colour = MILLRACE if series.system == "millrace" else PEER
        yield f'<rect x="{axis}" y="{y}" width="{length:.1f}" height="{BAR_HEIGHT}" fill="{colour}"/>'
        yield f'<path d="M{low:.1f} {y + BAR_HEIGHT // 2}H{high:.1f}" stroke="{INK}"/>'
        yield text(high + 6, baseline, number(median(rates)))


def text(x: float, y: float, content: str, attributes: str = "") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}"{attributes}>{escape(content)}</text>'
