"""Completes cloudpickle's copies of a script's classes and functions, and copies the types that it can only name.

The copies follow the protocol of `__reduce__`. Those of cloudpickle have six parts: the function that makes an empty
object, its arguments, the state, two that are unused, and the function that sets the state.
"""

from __future__ import annotations

import enum
import functools
import importlib
import sys
import typing
from types import FunctionType
from typing import Any

import cloudpickle

Reduced = tuple[Any, ...]

# From Python 3.14 on, annotations are evaluated when they are first read, and may name what does not exist.
_annotationlib: Any = importlib.import_module("annotationlib") if sys.version_info >= (3, 14) else None

# The types whose objects Python pickles as their names, by module and name.
_NAMED = {
    *(("typing", name) for name in ("NewType", "ParamSpec", "TypeAliasType", "TypeVarTuple")),
    ("builtins", "sentinel"),
}


def _annotations_of(owner: object) -> dict[str, object]:
    return dict(_annotationlib.get_annotations(owner, format=_annotationlib.Format.FORWARDREF))


def with_readable_annotations(function: Any) -> Any:
    """The function, or a copy if its annotations have names that only a type checker knows."""
    try:
        function.__annotations__  # noqa: B018
    except NameError:
        copy = FunctionType(function.__code__, function.__globals__, None, function.__defaults__, function.__closure__)
        for name in ("__module__", "__name__", "__qualname__", "__doc__", "__kwdefaults__", "__dict__"):
            setattr(copy, name, getattr(function, name))
        copy.__annotations__ = _annotations_of(function)
        return copy
    return function


def resolve_lazy_imports(reduced: Reduced) -> None:
    """For the globals in the copy of a function."""
    names = reduced[2][1]["__globals__"]
    names.update({name: value.resolve() for name, value in names.items() if type(value).__name__ == "lazy_import"})


def complete_class(kind: Any, reduced: Reduced) -> Reduced:
    make, arguments, (members, _), *_, set_state = reduced
    if _annotationlib:
        members.pop("__annotations_cache__", None)
        if annotations := _annotations_of(kind):
            members["__annotations__"] = annotations
    if issubclass(kind, enum.Enum):
        return _complete_enum(kind, reduced)
    if arguments[0] is not type(kind):
        return reduced
    metaclass, name, bases, namespace, *rest = arguments
    if metaclass.__name__ == "_TypedDictMeta":
        # Its members have the keys of all its bases.
        bases = tuple(base for base in bases if typing.get_origin(base) is typing.Generic)
    else:
        # `NamedTuple` would make another class from the empty one.
        bases = tuple(tuple if isinstance(it, FunctionType) and it.__name__ == "NamedTuple" else it for it in bases)
    if "__slots__" in vars(kind):
        # cloudpickle would give the instances a `__dict__`, which the original class cannot take back.
        namespace["__slots__"] = kind.__slots__
    return make, (metaclass, name, bases, namespace, *rest), (members, {}), None, None, set_state


def _complete_enum(kind: Any, reduced: Reduced) -> Reduced:
    """Adds the aliases, and the attributes that the enum's own `__init__` has given its members."""
    make, arguments, (members, _), *_ = reduced
    values = {name: member.value for name, member in kind.__members__.items()}
    attributes = {
        name: own
        for name, member in kind.__members__.items()
        if (own := {key: it for key, it in vars(member).items() if not (key[0] == key[-1] == "_")})
    }
    members = {name: member for name, member in members.items() if name not in values}
    state = members, {"_attributes_": attributes} if attributes else {}
    return make, (*arguments[:3], values, *arguments[4:]), state, None, None, set_enum_state


def set_enum_state(kind: Any, state: Any) -> None:
    cloudpickle.cloudpickle._class_setstate(kind, state)
    for name, attributes in state[1].get("_attributes_", {}).items():
        vars(kind[name]).update(attributes)


def copy_of(value: Any) -> Reduced | None:
    """For a sentinel or an object of `typing` that no worker can import. `None` for any other value."""
    kind = type(value)
    if kind.__module__ == "typing" and kind.__name__ in ("ParamSpecArgs", "ParamSpecKwargs"):
        return getattr, (value.__origin__, kind.__name__.removeprefix("ParamSpec").lower())
    if _annotationlib and kind is _annotationlib.ForwardRef:
        # It refers to all globals of its module.
        return functools.partial(kind, module=value.__forward_module__), (value.__forward_arg__,)
    if (kind.__module__, kind.__name__) not in _NAMED:
        return None
    module, name = value.__module__, value.__name__
    if module != "__main__" and getattr(sys.modules.get(module), name, None) is value:
        return None
    if kind.__name__ == "NewType":
        return _find_or_make, (kind, module, name, {"tp": value.__supertype__})
    if kind.__name__ != "TypeAliasType":
        return _find_or_make, (kind, module, name, {})
    if value.__type_params__:
        return _find_or_make, (kind, module, name, {"value": value.__value__, "type_params": value.__type_params__})
    # The value may contain the alias, so it follows as the state.
    place: list[object] = []
    try:
        return _find_or_make_alias, (module, name, place), (place, value.__value__), None, None, _set_alias
    except NameError:
        return _find_or_make_alias, (module, name, place)


# A worker's objects that have nothing but a name. They are compared by identity.
_made: dict[tuple[type, str, str], object] = {}


def _original(module: str, name: str, kind: type) -> object:
    """A result refers to the script's own object."""
    found = getattr(sys.modules.get(module), "__dict__", {}).get(name)
    return found if type(found) is kind else None


def _find_or_make(kind: type, module: str, name: str, keywords: dict[str, Any]) -> object:
    if (found := _original(module, name, kind)) is not None:
        return found
    # Each of these types takes its module from the globals of its caller.
    new = eval("kind(name, **keywords)", {"__name__": module, "kind": kind, "name": name, "keywords": keywords})
    return new if keywords else _made.setdefault((kind, module, name), new)


def _find_or_make_alias(module: str, name: str, place: list[object]) -> object:
    if (found := _original(module, name, vars(typing)["TypeAliasType"])) is not None:
        return found
    # Only the statement evaluates its value later.
    names = {"__name__": module, "_place_": place}
    exec(f"type {name if name.isidentifier() else 'Alias'} = _place_[0]", names)
    return names.popitem()[1]


def _set_alias(_alias: object, state: tuple[list[object], object]) -> None:
    state[0].append(state[1])
