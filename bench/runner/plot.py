"""The plot of the group `scaling`."""

import math

from runner.report import Row


def plot(phases: list[Row], timeline: list[int], cpu_percent: int) -> str:
    """Returns an SVG of the puts in each second of the phases."""
    counts: list[int] = timeline[: phases[-1]["end_s"]]
    unit = 10 ** math.floor(math.log10(max(max(counts) / 5, 1)))
    step = next(unit * it for it in (1, 2, 5, 10) if unit * it * 6 >= max(counts))
    top: int = step * (max(counts) // step + 1)

    def x(second: float) -> float:
        return round(70 + 690 * second / len(counts), 1)

    def y(rate: float) -> float:
        return round(370 - 310 * rate / top, 1)

    def line(start: tuple[int, int], end: tuple[int, int], style: str) -> str:
        return f'<path d="M{x(start[0])},{y(start[1])} L{x(end[0])},{y(end[1])}" {style}/>'

    def text(left: float, down: float, anchor: str, words: object) -> str:
        return f'<text x="{left}" y="{down}" text-anchor="{anchor}">{words}</text>'

    title = f"Puts per second, with each node held to {cpu_percent}% of a core"
    parts = [
        '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 790 420" '
        'font-family="sans-serif" font-size="12">',
        '<rect width="790" height="420" fill="white"/>',
        f'<text x="70" y="20" font-size="14">{title}</text>',
        text(415, 410, "middle", "Seconds"),
    ]
    for rate in range(0, top + 1, step):
        parts.append(line((0, rate), (len(counts), rate), 'stroke="#ddd"'))
        parts.append(text(62, y(rate) + 4, "end", f"{rate:,}"))
    parts += [text(x(second), 388, "middle", second) for second in range(0, len(counts) + 1, 30)]
    points = " ".join(f"{x(second + 0.5)},{y(count)}" for second, count in enumerate(counts))
    parts.append(f'<polyline points="{points}" fill="none" stroke="#c2410c"/>')
    for it in phases:
        start, rate = it["start_s"], it["puts_per_s"]
        parts.append(line((start, 0), (start, top), 'stroke="#555" stroke-dasharray="4 4"'))
        mean = (it["measured_from_s"], rate), (it["end_s"], rate)
        parts.append(line(*mean, 'stroke="black" stroke-width="2"'))
        parts.append(text(x(start), 52, "start", f"{it['phase']}: {it['ratio']:.1f}×"))
    return "\n".join([*parts, "</svg>\n"])
