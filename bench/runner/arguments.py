"""The kinds of flags that the groups have."""

import os
import shutil
from argparse import ArgumentParser, ArgumentTypeError, RawDescriptionHelpFormatter
from collections.abc import Collection
from typing import Any, NoReturn


class Parser(ArgumentParser):
    def __init__(self, **options: Any) -> None:
        super().__init__(formatter_class=RawDescriptionHelpFormatter, allow_abbrev=False, **options)

    def error(self, message: str) -> NoReturn:
        self.exit(2, f"{self.prog}: {message}; see --help\n")

    def number(self, flag: str, default: int | None, text: str, least: int = 1) -> None:
        text += "" if default is None else f" [default: {default}]"
        self.add_argument(
            flag, type=lambda it: integer(it, least), default=default, metavar="N", help=text
        )

    def numbers(self, flag: str, default: str, text: str, least: int = 1) -> None:
        def parse(words: str) -> list[int]:
            return [integer(word, least) for word in words.split(",")]

        text += f" [default: {default}]"
        self.add_argument(flag, type=parse, default=default, metavar="N,...", help=text)

    def names(self, flag: str, known: Collection[str]) -> None:
        def parse(words: str) -> list[str]:
            if unknown := [word for word in words.split(",") if word not in known]:
                raise ArgumentTypeError(f"{unknown[0]!r} is not one of {', '.join(known)}")
            return words.split(",")

        text = f"any of {', '.join(known)} [default: all]"
        self.add_argument(flag, type=parse, default=list(known), metavar="NAME,...", help=text)


def integer(text: str, least: int) -> int:
    if not text.isdecimal() or int(text) < least:
        raise ArgumentTypeError(f"{text!r} is not an integer of at least {least}")
    return int(text)


def executable(text: str) -> str:
    if not (path := shutil.which(text)):
        fix = "give the path of an installed program; `cargo build --release` builds catena"
        raise ArgumentTypeError(f"{text!r} is not an executable: {fix}")
    return os.path.abspath(path)
