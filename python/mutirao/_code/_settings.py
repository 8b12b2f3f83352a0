"""Reads and applies the filters of `warnings`, and those settings in `_setting_table` that differ from the defaults."""

from __future__ import annotations

import contextlib
import functools
import pickle
import re
import sys
import warnings
from collections.abc import Iterator
from types import ModuleType
from typing import Any, NamedTuple

from .._errors import SetupError
from . import _sources
from ._setting_table import HELPERS, TABLE

# A filter of `warnings`, with the module and the name of its category.
Filter = tuple[str, Any, str, str, Any, int]

# The filters of `PYTHONWARNINGS`, which the caller may have set only for its workers.
_OF_OPTIONS = warnings.filters[: len(sys.warnoptions)]

_compiled = functools.cache(functools.partial(compile, filename="<setting>", mode="eval"))


def differ(value: object, other: object) -> bool:
    with contextlib.suppress(Exception):
        return bool(value != other)
    return True


def _names_in(module: str) -> dict[str, Any]:
    return {**HELPERS, **_sources.globals_of(module)}


def changed() -> dict[tuple[str, str], object]:
    """The values by module and expression, for this thread."""
    found = {}
    for module in TABLE.keys() & sys.modules.keys():
        names = _names_in(module)
        for expression, setting in TABLE[module].items():
            # The module may be of another version, or not completely imported.
            with contextlib.suppress(Exception):
                value = eval(_compiled(expression), names)
                # IPython's completer raises the limit for itself.
                is_of_jedi = "jedi" in sys.modules and (expression, value) == ("getrecursionlimit()", 3000)
                if differ(value, setting.default) and not is_of_jedi:
                    found[module, expression] = value
    return found


class Unsendable(NamedTuple):
    """Stands for a value that cannot be pickled."""

    why: str


def assign(expression: str, pickled: bytes, module: ModuleType) -> None:
    """Raises `SetupError` if this process cannot have the setting, so that the import of its module fails."""
    try:
        with without_errors():
            value = pickle.loads(pickled)
            if isinstance(value, Unsendable):
                raise pickle.PicklingError(value.why)
            setter = TABLE[module.__name__][expression].setter or f"{expression} = value"
            exec(setter, {**_names_in(module.__name__), "value": value})
    except Exception as error:
        problem = f"a worker cannot get this program's setting of {module.__name__}: {error!r}"
        raise SetupError(f"{problem}. Change it in an initializer= instead of the script") from error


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
