"""Lists the package's public names and signatures, and compares such lists.

Usage: api.py DIRECTORY_WITH_THE_PACKAGE   (see tests/compat/fixtures/README.md)
"""

import ast
import importlib
import inspect
import sys
from collections.abc import Iterable, Iterator
from types import ModuleType
from typing import Any, NamedTuple
from unittest.mock import MagicMock

# The special methods that programs use through Python's syntax.
SPECIAL = """__aenter__ __aexit__ __aiter__ __anext__ __bool__ __enter__ __exit__ __iter__
    __next__""".split()
# Programs get these from a client, so their constructors are private.
RETURNED = ("Lock", "Stream", "Transaction", "Watch")


def function_line(path: str, function: Any) -> str:
    """Returns a method's signature without `self` and annotations."""
    _, *parameters = inspect.signature(function).parameters.values()
    plain = inspect.Signature([it.replace(annotation=it.empty) for it in parameters])
    return f"{'async def' if inspect.iscoroutinefunction(function) else 'def'} {path}{plain}"


def class_lines(package: ModuleType, path: str, cls: Any) -> Iterator[str]:
    yield f"class {path}"
    for base in cls.__mro__[1:-1]:
        if base.__module__ == "builtins" or getattr(package, base.__name__, None) is base:
            yield f"base {path} {base.__name__}"
    if issubclass(cls, tuple):
        # Programs unpack it, so it can gain no field either.
        yield f"fields {path} {' '.join(vars(cls)['_fields'])}"
    own = [base for base in cls.__mro__ if base.__module__.startswith("catena.")]
    for name in sorted({name for base in own for name in vars(base)}):
        is_constructor = name in ("__init__", "__new__") and not path.endswith(RETURNED)
        if is_constructor or name in SPECIAL or not name.startswith("_"):
            member = getattr(cls, name)
            if inspect.isfunction(member):
                yield function_line(f"{path}.{name}", member)
            else:
                yield f"attribute {path}.{name}"


def lines(package: ModuleType) -> Iterator[str]:
    for name in sorted([*package.__all__, "__version__"]):
        value = getattr(package, name)
        if inspect.isclass(value):
            yield from class_lines(package, f"catena.{name}", value)
            if getattr(package.errors, name, None) is value:
                yield f"name catena.errors.{name}"
        else:
            yield f"name catena.{name}"


class Parameter(NamedTuple):
    name: str
    default: str | None


class Signature:
    """The parameters in a line of the list, from its opening parenthesis."""

    def __init__(self, text: str) -> None:
        [function] = ast.parse(f"def f{text}: ...").body
        assert isinstance(function, ast.FunctionDef)
        args = function.args

        def pairs(names: list[ast.arg], defaults: Iterable[ast.expr | None]) -> list[Parameter]:
            texts = [ast.unparse(default) if default else None for default in defaults]
            texts = [None] * (len(names) - len(texts)) + texts
            return [Parameter(name.arg, text) for name, text in zip(names, texts, strict=True)]

        self.positional = pairs(args.posonlyargs + args.args, args.defaults)
        self.named = self.positional[len(args.posonlyargs) :]
        self.named += pairs(args.kwonlyargs, args.kw_defaults)
        self.variadic = {mark for mark, arg in (("*", args.vararg), ("**", args.kwarg)) if arg}

    def accepts_calls_of(self, old: "Signature") -> bool:
        """Returns true if it differs at most by new parameters with defaults."""
        added = set(self.positional + self.named) - set(old.positional + old.named)
        return (
            self.positional[: len(old.positional)] == old.positional
            and set(self.named) >= set(old.named)
            and self.variadic >= old.variadic
            and all(parameter.default is not None for parameter in added)
            # A new parameter would take an argument that was passed on.
            and not (added and old.variadic)
        )


def broken(released: Iterable[str], current: Iterable[str]) -> list[str]:
    """Returns the released lines that the current ones do not cover."""
    found = {line.partition("(")[0]: line for line in current}

    def is_covered(line: str) -> bool:
        head = line.partition("(")[0]
        if head not in found or found[head] == line:
            return head in found
        new, old = (Signature(it.removeprefix(head)) for it in (found[head], line))
        return new.accepts_calls_of(old)

    return [line for line in released if not is_covered(line)]


if __name__ == "__main__":
    # The extension module has no public names, so a release's source is listed without a build.
    sys.modules["catena._native"] = MagicMock()
    sys.path.insert(0, sys.argv[1])
    print(*lines(importlib.import_module("catena")), sep="\n")
