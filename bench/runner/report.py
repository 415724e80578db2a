"""Progress, medians, ratios and tables."""

import itertools
import math
import statistics
import sys
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, TypeVar

T = TypeVar("T")
Row = dict[str, Any]
Rows = Iterator[Row]
# The result of each round, by the names of its load and its system.
Runs = dict[tuple[str, str], list[Row]]


def note(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def alternating(pair: Sequence[T], rounds: int) -> list[T]:
    """Returns both sides for each round. Each goes first in every other round."""
    return [pair[(turn + side) % 2] for turn in range(rounds) for side in (0, 1)]


def median(values: Iterable[float]) -> float:
    return round(statistics.median(values), 3)


def spread(values: Iterable[float]) -> Row:
    rounds = [round(value, 3) for value in values]
    return {"median": median(rounds), "min": min(rounds), "max": max(rounds), "rounds": rounds}


def ratios(rates: Iterable[float], bases: Iterable[float]) -> Row:
    """Returns the spread of the ratios within each round."""
    return spread(rate / base for rate, base in zip(rates, bases, strict=True))


def rounded(value: float, is_up: bool) -> float:
    """Rounds in one direction, to the digits that a table shows."""
    scale = 100 if value < 100 else 1
    # Without `round`, the error of the product could add or drop a whole digit.
    return (math.ceil if is_up else math.floor)(round(value * scale, 6)) / scale


def comparison(runs: Runs) -> Rows:
    """Yields the medians of each load and system, none of them rounded in Catena's favor.

    A ratio is the rate of the load's first system divided by the row's, within each round.
    """
    firsts: dict[str, list[Row]] = {}
    for (load, system), results in runs.items():
        row: Row = {"load": load, "system": system}
        for key in ("ops_per_s", "p50_us", "p99_us", "server_cpu_us", "client_cpu_us"):
            values = [result[key] for result in results if result[key] is not None]
            is_up = system.startswith("Catena") != (key == "ops_per_s")
            row[key] = rounded(statistics.median(values), is_up) if values else None
        first, row["ratio"] = firsts.setdefault(load, results), None
        if first is not results and all(result["ops_per_s"] for result in results):
            each = [a["ops_per_s"] / b["ops_per_s"] for a, b in zip(first, results, strict=True)]
            figures = {"median": statistics.median(each), "min": min(each), "max": max(each)}
            row["ratio"] = {name: rounded(value, False) for name, value in figures.items()}
        rounds = [{key: it and round(it, 3) for key, it in run.items()} for run in results]
        yield row | {"rounds": rounds}


def cell(value: object) -> str:
    if isinstance(value, dict):
        return f"{cell(value['median'])} ({cell(value['min'])}–{cell(value['max'])})"
    if isinstance(value, float):
        return f"{value:.2f}" if value < 100 else f"{value:,.0f}"
    return f"{value:,}" if type(value) is int else "–" if value is None else str(value)


def tables(rows: list[Row]) -> str:
    """Returns a Markdown table for each run of rows with the same keys. Lists are only for JSON."""
    shown = [{key: it for key, it in row.items() if not isinstance(it, list)} for row in rows]
    texts = []
    for keys, run in itertools.groupby(shown, key=tuple):
        lines = [[key.replace("_", " ") for key in keys], ["--:"] * len(keys)]
        lines += [[cell(value) for value in row.values()] for row in run]
        widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
        texts.append("".join(f"| {' | '.join(map(str.rjust, it, widths))} |\n" for it in lines))
    return "\n".join(texts)
