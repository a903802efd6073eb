"""Draws ratios as bars to the left and right of 1, on a logarithmic scale."""

import math
import statistics

WIDTH, LINE, MARGIN = 800, 22, 16
# The left edges of the two columns of text, and the position of the ratio 1.
PEER_X, TASK_X, ONE_X = MARGIN, 130, 420
PIXELS_PER_DOUBLING = 56
TICKS = {0.5: "½×", 1: "1×", 2: "2×", 4: "4×", 8: "8×", 16: "16×", 32: "32×"}
FASTER, SLOWER, TEXT, GRID = "#2a7f62", "#c2452d", "#24292f", "#d8dee4"


def x_of(ratio):
    return round(ONE_X + math.log2(ratio) * PIXELS_PER_DOUBLING, 1)


def bar(y, peer, task, ratios):
    """The median as a bar, and the range as a line."""
    median, low, high = statistics.median(ratios), x_of(min(ratios)), x_of(max(ratios))
    left, right = sorted((ONE_X, x_of(median)))
    digits = 0 if median >= 10 else 1 if median >= 1.1 else 2
    return [
        f'<text x="{PEER_X}" y="{y}">{peer}</text><text x="{TASK_X}" y="{y}">{task}</text>',
        f'<rect x="{left}" y="{y - 12}" width="{right - left:.1f}" height="15" fill="{FASTER if median >= 1 else SLOWER}"/>',
        f'<path d="M{low} {y - 4.5}H{high}" stroke="{TEXT}"/>',
        f'<text x="{max(high, ONE_X) + 6}" y="{y}" font-weight="bold">{median:.{digits}f}×</text>',
    ]


def draw(rows):
    """Returns an SVG document. A row has the title of its part, the peer, the task, and the ratio of each round."""
    peers = [row[1] for row in rows]
    y, shapes, parts = MARGIN, [], {}
    for title, *each in sorted(rows, key=lambda row: peers.index(row[1])):
        parts.setdefault(title, []).append(each)
    for title, bars in parts.items():
        y += LINE // 2
        shapes.append(f'<text x="{PEER_X}" y="{y}" font-weight="bold">{title}</text>')
        top, bottom = y + 7, y + len(bars) * LINE + 7
        shapes += [f'<path d="M{x_of(tick)} {top}V{bottom}" stroke="{TEXT if tick == 1 else GRID}"/>' for tick in TICKS]
        for each in bars:
            y += LINE
            shapes += bar(y, *each)
        y += LINE
    shapes += [f'<text x="{x_of(tick)}" y="{y}" text-anchor="middle">{label}</text>' for tick, label in TICKS.items()]
    shapes.append(f'<text x="{PEER_X}" y="{y}" fill="#656d76">Logmill ÷ the peer: median and range</text>')
    height = y + MARGIN
    size = f'width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13" fill="{TEXT}">'
    return "\n".join([head, '<rect width="100%" height="100%" rx="6" fill="#fff"/>', *shapes, "</svg>\n"])
