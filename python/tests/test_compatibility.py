"""Checks that the package has the public names and signatures of the releases in tests/compatibility.

Run as a program, it prints the `python.txt` of this version. That has three kinds of lines:

    Error is Exception                   a base class
    Error.retry                          a class or an attribute
    Client.rows(self, batch, *, n=1)     a function or a method
"""

import inspect
import re
from collections.abc import Callable, Iterator
from inspect import Parameter, Signature
from pathlib import Path

import mutirao
import pytest

RECORDS = Path(__file__).parents[2] / "tests" / "compatibility"
POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


def function_line(name: str, function: Callable[..., object]) -> str:
    parameters = inspect.signature(function).parameters.values()
    return name + str(Signature([parameter.replace(annotation=Parameter.empty) for parameter in parameters]))


def class_lines(name: str, kind: type) -> Iterator[str]:
    yield name
    for base in kind.__mro__[1:-1]:
        yield f"{name} is {base.__name__}"
    for member, value in inspect.getmembers(kind):
        if member.startswith("_") and not member.endswith("__"):
            continue
        if inspect.isfunction(value) or inspect.ismethod(value):
            yield function_line(f"{name}.{member}", value)
        elif isinstance(value, property):
            yield f"{name}.{member}"
    # Attributes are read from the source, because an instance may need a cluster.
    for attribute in re.findall(r"\bself\.([a-z]\w*)(?:: [^=\n]+)? = ", inspect.getsource(kind)):
        yield f"{name}.{attribute}"


def declared_lines() -> list[str]:
    lines: set[str] = set()
    for name in mutirao.__all__:
        value = getattr(mutirao, name)
        if isinstance(value, type):
            lines.update(class_lines(name, value))
        else:
            lines.add(function_line(name, value))
    return sorted(lines)


def parameters_of(line: str) -> list[Parameter]:
    function = eval(f"lambda {line.partition('(')[2][:-1]}: None", {})
    return list(inspect.signature(function).parameters.values())


def keeps(line: str, recorded: str) -> bool:
    """Whether a line is the recorded one. A function may have gained optional parameters that move no others."""
    if line.partition("(")[:2] != recorded.partition("(")[:2]:
        return False
    old = parameters_of(recorded)
    new = parameters_of(line)
    in_place = [parameter for parameter in old if parameter.kind in (*POSITIONAL, Parameter.VAR_POSITIONAL)]
    added = [parameter for parameter in new if parameter not in old]
    return (
        new[: len(in_place)] == in_place
        and all(parameter in new for parameter in old)
        and all(parameter.default is not Parameter.empty or parameter.kind in VARIADIC for parameter in added)
    )


def test_every_name_and_signature_of_earlier_releases_is_still_there() -> None:
    recorded = [line for file in RECORDS.glob("*/python.txt") for line in file.read_text().splitlines()]
    assert recorded, "the records are missing"
    # Since 0.8, the default passes most variables, and `False` still passes none.
    recorded = [line.replace("inherit_env=False", "inherit_env=None") for line in recorded]
    declared = declared_lines()
    assert [old for old in recorded if not any(keeps(line, old) for line in declared)] == []


@pytest.mark.parametrize(
    ("line", "is_kept"),
    [
        ("f(a, b=1, *, c=2)", True),
        ("f(a, b=1, d=0, *, e=3, c=2, **more)", True),
        ("f", False),
        ("g(a, b=1, *, c=2)", False),
        ("f(x, b=1, *, c=2)", False),
        ("f(a, b=2, *, c=2)", False),
        ("f(a, b=1)", False),
        ("f(a, d=0, b=1, *, c=2)", False),
        ("f(a, *, b=1, c=2)", False),
        ("f(a, /, b=1, *, c=2)", False),
        ("f(a, b=1, *, c=2, d)", False),
    ],
)
def test_each_kind_of_break_is_noticed(line: str, is_kept: bool) -> None:
    assert keeps(line, "f(a, b=1, *, c=2)") == is_kept


if __name__ == "__main__":
    print(*declared_lines(), sep="\n")
