"""Draws ratios as bars to the left and right of 1, on a logarithmic scale."""

import dataclasses
import math
import statistics

WIDTH, LINE, MARGIN = 860, 21, 16
# The left edges of the two columns of text, and the position of the ratio 1.
PEER_X, TASK_X, ONE_X = MARGIN, 165, 535
PIXELS_PER_DOUBLING = 52
TICKS = {0.25: "¼×", 0.5: "½×", 1: "1×", 2: "2×", 4: "4×", 8: "8×"}
FASTER, SLOWER, TEXT, MUTED, GRID = "#2a7f62", "#c2452d", "#24292f", "#656d76", "#d8dee4"


@dataclasses.dataclass
class Bar:
    section: str
    peer: str
    task: str
    # Logmill's result divided by the peer's, for each round.
    ratios: list[float]
    # The peak memory of Logmill and of the peer, or empty.
    memory: str


def right_column(y, text):
    return f'<text x="{WIDTH - MARGIN}" y="{y}" text-anchor="end" fill="{MUTED}">{text}</text>'


def x_of(ratio):
    return round(ONE_X + math.log2(ratio) * PIXELS_PER_DOUBLING, 1)


def draw_bar(y, bar):
    """The median as a bar, and the range as a line."""
    median, low, high = statistics.median(bar.ratios), x_of(min(bar.ratios)), x_of(max(bar.ratios))
    left, right = sorted((ONE_X, x_of(median)))
    digits = 0 if median >= 10 else 1 if median >= 1.1 else 2
    return [
        f'<text x="{PEER_X}" y="{y}">{bar.peer}</text><text x="{TASK_X}" y="{y}">{bar.task}</text>',
        f'<rect x="{left}" y="{y - 12}" width="{right - left:.1f}" height="15" fill="{FASTER if median >= 1 else SLOWER}"/>',
        f'<path d="M{low} {y - 4.5}H{high}" stroke="{TEXT}"/>',
        f'<text x="{max(high, ONE_X) + 6}" y="{y}" font-weight="bold">{median:.{digits}f}×</text>',
        right_column(y, bar.memory),
    ]


def draw(all_bars):
    """Returns an SVG document, in which the bars are grouped by section and then by peer."""
    peers = [bar.peer for bar in all_bars]
    sections = {}
    for bar in sorted(all_bars, key=lambda bar: peers.index(bar.peer)):
        sections.setdefault(bar.section, []).append(bar)

    y = MARGIN + LINE // 2
    shapes = [
        f'<text x="{ONE_X - 8}" y="{y}" text-anchor="end" fill="{SLOWER}">← Logmill is slower</text>',
        f'<text x="{ONE_X + 8}" y="{y}" fill="{FASTER}">Logmill is faster →</text>',
    ]
    y += LINE // 2
    for title, bars in sections.items():
        y += LINE // 2
        shapes.append(f'<text x="{PEER_X}" y="{y}" font-weight="bold">{title}</text>')
        if any(bar.memory for bar in bars):
            shapes.append(right_column(y, "Peak memory: Logmill / peer"))
        top, bottom = y + 7, y + len(bars) * LINE + 7
        shapes += [f'<path d="M{x_of(tick)} {top}V{bottom}" stroke="{TEXT if tick == 1 else GRID}"/>' for tick in TICKS]
        for bar in bars:
            y += LINE
            shapes += draw_bar(y, bar)
        y += LINE
    shapes += [f'<text x="{x_of(tick)}" y="{y}" text-anchor="middle">{label}</text>' for tick, label in TICKS.items()]
    shapes.append(f'<text x="{PEER_X}" y="{y}" fill="{MUTED}">Logmill ÷ the peer: median and range</text>')
    height = y + MARGIN
    size = f'width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13" fill="{TEXT}">'
    return "\n".join([head, '<rect width="100%" height="100%" rx="6" fill="#fff"/>', *shapes, "</svg>\n"])
