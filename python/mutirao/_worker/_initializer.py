"""Runs an initializer, and shows later calls what it has changed in the globals of a script.

Each function that travels by value brings its own copy of these globals, as they were at `submit`. A call keeps that
copy of whatever the initializer has only read. It gets the globals that the initializer has assigned, and the objects
that it has modified. If the caller has modified such an object too, the caller's changes take precedence.
"""

from __future__ import annotations

import atexit
import functools
import gc
import hashlib
import io
import pickle
import sys
from collections.abc import Callable
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any

import cloudpickle

_MISSING = object()

# The initializer's values of the globals that it has changed, with the `__name__` of their module.
changed: dict[str, Any] = {}

# For those that it has modified in place: the earlier fingerprint, and that of each member that it has assigned.
_originals: dict[str, tuple[bytes, dict[Any, bytes]]] = {}

_namespaces = [changed]


@atexit.register
def _release() -> None:
    """These globals belong to no module, so Python would not close their files. This runs after the user's handlers."""
    if changed:
        gc.collect()
    for name in [name for name, value in changed.items() if not isinstance(value, ModuleType)]:
        for names in _namespaces:
            names.pop(name, None)


def run(initializer: Callable[..., object], arguments: tuple[Any, ...]) -> None:
    """Raises what the initializer raises."""
    function = initializer
    while isinstance(function, functools.partial):
        function = function.func
    names = getattr(function, "__globals__", {})
    if names is getattr(sys.modules.get(names.get("__name__", "")), "__dict__", None):
        names = {}
    own = {name: value for name, value in names.items() if name != "__builtins__"}
    before = {name: (_fingerprint(value), dict(_members(value))) for name, value in own.items()}
    _namespaces.append(names)
    initializer(*arguments)
    for name in names.keys() - {"__builtins__"}:
        value = names[name]
        if value is own.get(name, _MISSING):
            fingerprint, members = before[name]
            assigned = [key for key, member in _members(value).items() if member is not members.get(key, _MISSING)]
            if not assigned and _fingerprint(value) == fingerprint:
                continue
            _originals[name] = fingerprint, {key: _fingerprint(members.get(key, _MISSING)) for key in assigned}
        changed.update({name: value, "__name__": names.get("__name__")})


@functools.cache
def state_setter() -> object:
    """cloudpickle's private function that `restore` replaces. Raises `RuntimeError` if there is none."""
    try:
        return cloudpickle.Pickler(io.BytesIO()).reducer_override(lambda: None)[5]
    except (AttributeError, IndexError, TypeError) as error:
        raise RuntimeError("an initializer cannot set globals with this cloudpickle; upgrade mutirao") from error


def restore(set_state: Callable[[Any, Any], None], function: Any, state: Any) -> None:
    """Replaces `set_state`, with which cloudpickle gives a function its globals."""
    set_state(function, state)
    names = function.__globals__
    if names.get("__name__") == changed["__name__"]:
        for name, value in changed.items():
            sent = names.get(name, value)
            names[name] = _merge(sent, value, *_originals[name]) if name in _originals and sent is not value else value


def _merge(sent: object, initialized: object, original: bytes, assigned: dict[Any, bytes]) -> object:
    # The initializer's copy of a function would keep the old globals, so only its attributes are taken.
    if not (assigned and isinstance(sent, FunctionType)) and _fingerprint(sent) == original:
        return initialized
    members = _members(sent)
    for key, member in _members(initialized).items():
        if key in assigned and not _is_cache(sent, key) and _fingerprint(members.get(key, _MISSING)) == assigned[key]:
            members[key] = member
    return sent


def _is_cache(owner: object, name: str) -> bool:
    """Whether merely reading the object may have set this attribute, from values that have changed since."""
    if isinstance(owner, (dict, FunctionType)):
        return False
    return name.startswith("_") or hasattr(getattr(type(owner), name, None), "__get__")


def _members(value: object) -> dict[Any, Any]:
    if isinstance(value, (type, ModuleType)):
        return {}
    return value if isinstance(value, dict) else getattr(value, "__dict__", {})


class _StatePickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Leaves out code, and what differs by chance between two copies of an object."""

    def persistent_id(self, value: Any) -> object:
        if type(value) is str:
            return value.encode(errors="surrogatepass")
        if type(value) in (set, frozenset):
            return sorted(hash(item) if type(item) in (str, int) else hash(_fingerprint(item)) for item in value)
        return None

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, (type, FunctionType)) and value is not object:
            return object, (), (value.__qualname__, getattr(value, "__closure__", None))
        if type(value).__name__ == "memmap" and value.mode in ("r", "r+", "w+"):
            # The file may be larger than the memory, and all copies show the same contents.
            return object, (), (value.filename, value.offset, value.shape)
        return NotImplemented


def _fingerprint(value: object) -> bytes:
    """Stands for the state of an object within this process."""
    if value is _MISSING:
        return b""
    digest = hashlib.sha256()
    try:
        _StatePickler(SimpleNamespace(write=lambda data: digest.update(pickle.PickleBuffer(data).raw())), 5).dump(value)
    except Exception:
        return b"cannot be pickled"
    return digest.digest()
