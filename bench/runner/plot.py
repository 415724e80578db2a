"""Plots as SVG. Positions are in pixels from the top left."""

import math
from collections.abc import Callable, Iterable

from runner.report import Row

COLORS = {"Catena": "#c2410c", "etcd": "#1d4ed8", "Redis": "#15803d", "Valkey": "#0e7490"}
LEFT, RIGHT, TOP, BOTTOM = 70, 760, 60, 370
GRID, DASHED = 'stroke="#ddd"', 'stroke-dasharray="4 4"'


def text(left: float, down: float, anchor: str, words: object, color: str = "black") -> str:
    return f'<text x="{left}" y="{down}" text-anchor="{anchor}" fill="{color}">{words}</text>'


def line(points: Iterable[tuple[float, float]], style: str) -> str:
    return f'<polyline points="{" ".join(f"{x},{y}" for x, y in points)}" fill="none" {style}/>'


def svg(title: str, x_label: str, parts: list[str]) -> str:
    head = [
        '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 790 420" '
        'font-family="sans-serif" font-size="12">',
        '<rect width="790" height="420" fill="white"/>',
        f'<text x="{LEFT}" y="20" font-size="14">{title}</text>',
        text((LEFT + RIGHT) / 2, 410, "middle", x_label),
    ]
    return "\n".join([*head, *parts, "</svg>\n"])


def log_axis(values: list[float], start: int, end: int) -> tuple[list[int], Callable[..., float]]:
    """Returns the powers of ten that cover the values, and the position of a value."""
    low = max(math.floor(math.log10(min(values))), 0)
    high = max(math.ceil(math.log10(max(values))), low + 1)

    def position(value: float) -> float:
        return round(start + (end - start) * (math.log10(value) - low) / (high - low), 1)

    return [10**power for power in range(low, high + 1)], position


def latency_plot(workload: str, points: list[Row]) -> str:
    """Returns an SVG of each system's p50 and p99 against its rate."""
    # A system that fell far behind its open loop has completed none of the counted operations.
    points = [point for point in points if point["ops_per_s"] and point["p50_us"]]
    rates, x = log_axis([point["ops_per_s"] for point in points], LEFT, RIGHT)
    times, y = log_axis([it[key] for it in points for key in ("p50_us", "p99_us")], BOTTOM, TOP)
    parts = [line([(x(rate), TOP), (x(rate), BOTTOM)], GRID) for rate in rates]
    parts += [text(x(rate), BOTTOM + 18, "middle", f"{rate:,}") for rate in rates]
    parts += [line([(LEFT, y(time)), (RIGHT, y(time))], GRID) for time in times]
    parts += [text(LEFT - 8, y(time) + 4, "end", f"{time:,}") for time in times]
    for number, system in enumerate(dict.fromkeys(point["system"] for point in points)):
        parts.append(text(LEFT + 90 * number, TOP - 12, "start", system, COLORS[system]))
        for key, dashes in (("p50_us", ""), ("p99_us", DASHED)):
            curve = [(x(it["ops_per_s"]), y(it[key])) for it in points if it["system"] == system]
            parts.append(line(curve, f'stroke="{COLORS[system]}" stroke-width="2" {dashes}'))
    title = f"Latency of {workload}s in µs (solid: p50, dashed: p99)"
    return svg(title, f"{workload.capitalize()}s per second", parts)


def scaling_plot(phases: list[Row], timeline: list[int], cpu_percent: int) -> str:
    """Returns an SVG of the puts in each second of the phases."""
    counts: list[int] = timeline[: phases[-1]["end_s"]]
    unit = 10 ** math.floor(math.log10(max(max(counts) / 5, 1)))
    step = next(unit * it for it in (1, 2, 5, 10) if unit * it * 6 >= max(counts))
    top: int = step * (max(counts) // step + 1)

    def x(second: float) -> float:
        return round(LEFT + (RIGHT - LEFT) * second / len(counts), 1)

    def y(rate: float) -> float:
        return round(BOTTOM - (BOTTOM - TOP) * rate / top, 1)

    parts = []
    for rate in range(0, top + 1, step):
        parts.append(line([(LEFT, y(rate)), (RIGHT, y(rate))], GRID))
        parts.append(text(LEFT - 8, y(rate) + 4, "end", f"{rate:,}"))
    parts += [text(x(it), BOTTOM + 18, "middle", it) for it in range(0, len(counts) + 1, 30)]
    curve = [(x(second + 0.5), y(count)) for second, count in enumerate(counts)]
    parts.append(line(curve, f'stroke="{COLORS["Catena"]}"'))
    for it in phases:
        start, mean = x(it["start_s"]), y(it["puts_per_s"])
        parts.append(line([(start, BOTTOM), (start, TOP)], f'stroke="#555" {DASHED}'))
        measured = [(x(it["measured_from_s"]), mean), (x(it["end_s"]), mean)]
        parts.append(line(measured, 'stroke="black" stroke-width="2"'))
        ratio = math.floor(10 * it["ratio"]) / 10
        parts.append(text(start, TOP - 8, "start", f"{it['phase']}: {ratio}×"))
    return svg(
        f"Puts per second, with each node held to {cpu_percent}% of a core", "Seconds", parts
    )
