"""The settings of Python and of libraries that change results. Workers get those that differ from the defaults."""

from __future__ import annotations

import contextlib
import functools
import re
import sys
import warnings
from collections.abc import Iterator
from typing import Any

from . import _sources

_PRINT_OPTIONS = {"precision": 8, "suppress": False, "threshold": 1000, "linewidth": 75, "legacy": False}

# For each module and each expression in it that can be assigned or has an entry in `_SETTERS`: the default.
_DEFAULTS: dict[str, dict[str, object]] = {
    "sys": {"getrecursionlimit()": 1000, "get_int_max_str_digits()": 4300},
    "decimal": {
        **{"getcontext().prec": 28, "getcontext().rounding": "ROUND_HALF_EVEN", "getcontext().clamp": 0},
        **{"getcontext().Emin": -999999, "getcontext().Emax": 999999, "getcontext().capitals": 1},
        **{f"getcontext().traps[{name}]": True for name in ("InvalidOperation", "DivisionByZero", "Overflow")},
        **{f"getcontext().traps[{name}]": False for name in ("Inexact", "Rounded", "Underflow", "FloatOperation")},
        **{f"getcontext().traps[{name}]": False for name in ("Clamped", "Subnormal")},
    },
    "numpy": {
        "geterr()": {"divide": "warn", "over": "warn", "under": "ignore", "invalid": "warn"},
        "geterrcall()": None,
        **{f"get_printoptions()[{name!r}]": default for name, default in _PRINT_OPTIONS.items()},
    },
    "scipy.special": {"{name: how for name, how in geterr().items() if how != 'ignore' and name != 'memory'}": {}},
    "mpmath": {"mp.prec": 53, "mp.pretty": False, "mp.trap_complex": False, "iv.prec": 53},
}

_SETTERS = {
    "getrecursionlimit()": "setrecursionlimit(value)",
    "get_int_max_str_digits()": "set_int_max_str_digits(value)",
    "geterr()": "seterr(**value)",
    "geterrcall()": "seterrcall(value)",
    **{f"get_printoptions()[{name!r}]": f"set_printoptions({name}=value)" for name in _PRINT_OPTIONS},
    **dict.fromkeys(_DEFAULTS["scipy.special"], "seterr(**value)"),
}

# A filter of `warnings`, with the module and the name of its category.
Filter = tuple[str, Any, str, str, Any, int]

# The filters of `PYTHONWARNINGS`, which the caller may have set only for its workers.
_OF_OPTIONS = warnings.filters[: len(sys.warnoptions)]

_compiled = functools.cache(functools.partial(compile, filename="<setting>", mode="eval"))


def changed() -> dict[tuple[str, str], object]:
    """The values by module and expression, for this thread."""
    found = {}
    for module in _DEFAULTS.keys() & sys.modules.keys():
        for expression, default in _DEFAULTS[module].items():
            # The module may be of another version, or not completely imported.
            with contextlib.suppress(Exception):
                value = eval(_compiled(expression), {}, _sources.globals_of(module))
                # IPython's completer raises the limit for itself.
                is_of_jedi = "jedi" in sys.modules and (expression, value) == ("getrecursionlimit()", 3000)
                if value != default and not is_of_jedi:
                    found[module, expression] = value
    return found


def assign(expression: str, value: object, module: object) -> None:
    exec(_SETTERS.get(expression, f"{expression} = value"), {"value": value}, dict(vars(module)))


def filters() -> list[Filter]:
    rules: Any = warnings.filters
    return [(action, text, kind.__module__, kind.__qualname__, *rest) for action, text, kind, *rest in rules]


def deciding(rules: list[Filter]) -> list[object]:
    """Those that decide which warnings are errors. Many an import adds others."""
    count = max((at + 1 for at, rule in enumerate(rules) if rule[0] == "error"), default=0)
    return [[part.pattern if isinstance(part, re.Pattern) else part for part in rule] for rule in rules[:count]]


class _ByName(type):
    """Stands for a category, whose module a call may never import."""

    def __subclasscheck__(cls, other: type) -> bool:
        # A nested class that travels by value loses the names of what is around it.
        return any((kind.__module__, kind.__name__) == (cls.__module__, cls.__name__) for kind in other.__mro__)


def set_filters(rules: list[Filter]) -> None:
    warnings.resetwarnings()
    present: Any = warnings.filters
    for action, text, module, name, *rest in rules:
        kind = _sources.globals_of(module).get(name)
        kind = kind or _ByName(name.rpartition(".")[2], (Warning,), {"__module__": module})
        present.append((action, text, kind, *rest))
    present[:0] = [rule for rule in _OF_OPTIONS if rule not in present]


@contextlib.contextmanager
def without_errors() -> Iterator[None]:
    """For imports, which the caller has usually made before it turned warnings into errors."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        yield
