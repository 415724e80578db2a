"""Progress, medians, ratios and tables."""

import itertools
import statistics
import sys
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, TypeVar

T = TypeVar("T")
Row = dict[str, Any]
Rows = Iterator[Row]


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
