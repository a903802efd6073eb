#!/usr/bin/env python3
"""Rewrites the last section of tests/benches/README.md, and the plots, from the points that `--bench scale` prints."""

import json
import math
import os
import platform
import sys
from pathlib import Path

HERE = Path(__file__).parent
WIDTH, HEIGHT, LEFT, TOP, BOTTOM = 420, 220, 60, 24, 36

points = [json.loads(line) for line in sys.stdin if line.startswith("{")]
curves = {}
for point in points:
    curves.setdefault(point["curve"], []).append(point)


def short(number):
    for size, unit in ((1e6, "M"), (1e3, "k")):
        if number >= size:
            return f"{number / size:.3g}{unit}"
    return f"{number:.3g}"


def plot(name, curve):
    """Records per second, from zero, over even steps of x."""
    most = max(point["records_per_s"] for point in curve)
    step = (WIDTH - LEFT - 20) / max(len(curve) - 1, 1)
    places = [
        (LEFT + at * step, TOP + (HEIGHT - TOP - BOTTOM) * (1 - point["records_per_s"] / most))
        for at, point in enumerate(curve)
    ]
    line = " ".join(f"{x:.0f},{y:.0f}" for x, y in places)
    text = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{HEIGHT}" '
        'font-family="sans-serif" font-size="11" fill="#777">',
        f'<text x="{LEFT}" y="14">records/s by {name}</text>',
        f'<path d="M{LEFT} {TOP}V{HEIGHT - BOTTOM}H{WIDTH - 20}" stroke="#999" fill="none"/>',
        f'<text x="{LEFT - 6}" y="{TOP + 4}" text-anchor="end">{short(most)}</text>',
        f'<text x="{LEFT - 6}" y="{HEIGHT - BOTTOM + 4}" text-anchor="end">0</text>',
        f'<polyline points="{line}" stroke="#2a7" stroke-width="2" fill="none"/>',
    ]
    for (x, y), point in zip(places, curve):
        text.append(f'<circle cx="{x:.0f}" cy="{y:.0f}" r="3" fill="#2a7"/>')
        text.append(
            f'<text x="{x:.0f}" y="{HEIGHT - BOTTOM + 16}" text-anchor="middle">{short(point["x"])}</text>'
        )
    return "\n".join([*text, "</svg>\n"])


def processor():
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.split(":")[1].strip()
    return platform.processor()


readme = HERE / "README.md"
begin, end = "<!-- scale -->\n", "<!-- end -->"
before, _, rest = readme.read_text().partition(begin)
after = rest.partition(end)[2]
memory = math.ceil(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30)
text = [f"Measured on {os.cpu_count()} cores ({processor()}) with {memory} GiB.\n"]
for name, curve in curves.items():
    file = f"{name.replace(' ', '-')}.svg"
    (HERE / file).write_text(plot(name, curve))
    text += [f"### By {name}\n", f"| {name} | records/s | p99 |", "|---:|---:|---:|"]
    for point in curve:
        p99 = f"{point['p99_us'] / 1000:.1f} ms" if point["p99_us"] else ""
        text.append(f"| {point['x']:,} | {point['records_per_s']:,.0f} | {p99} |")
    text.append("")
readme.write_text(before + begin + "\n".join(text) + end + after)
