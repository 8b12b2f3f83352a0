"""The pickler on which all others are based: cloudpickle, extended by what the standard pool finds by name.

That pool inherits or imports a script's globals, so scripts use some that cloudpickle cannot copy.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import importlib
import io
import pickle
import sys
import threading
import weakref
from collections.abc import Callable
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, TypeVar

import cloudpickle

from .._code import _sources
from . import _types

_T = TypeVar("_T")

CACHED: Any = type(functools.lru_cache(abs))

_LOCKS: dict[type, object] = {type(make()): make for make in (threading.Lock, threading.RLock, threading.Condition)}

# The objects that a worker takes from its own modules, by `id`: the module, the name, and the object.
_named: dict[int, tuple[str, str, object]] = {}

# The modules with functions that are bound to one global context or generator. A copy would have its own.
_unsearched = ["mpmath", "random", "numpy.random"]


def is_generator(value: object) -> bool:
    """Whether it has the state of a random generator."""
    kinds = {(kind.__module__.partition(".")[0], kind.__name__) for kind in type(value).__mro__}
    of_numpy = {("numpy", name) for name in ("Generator", "RandomState", "BitGenerator")}
    return not kinds.isdisjoint({("random", "Random"), ("torch", "Generator"), *of_numpy})


def is_importable(value: Any) -> bool:
    """Whether the standard `pickle` could refer to this function or class by name, outside the script."""
    with contextlib.suppress(AttributeError, KeyError, TypeError):
        found = functools.reduce(getattr, value.__qualname__.split("."), sys.modules[value.__module__])
        return found is value and value.__module__ != "__main__"
    return False


def attribute_of(module: str, name: str) -> Any:
    return getattr(importlib.import_module(module), name)


def by_name(value: Any) -> tuple[Any, ...] | None:
    """How a worker finds a value that it has itself. `None` for any other."""
    if id(value) in _named:
        return attribute_of, _named[id(value)][:2]
    # A module may replace itself with an object of its own class.
    name = value.__name__ if issubclass(type(value), ModuleType) else type(value).__module__
    is_replaced = type(value) is not ModuleType and sys.modules.get(name) is value
    return (importlib.import_module, (name,)) if is_replaced else None


class _NewLock:
    def __init__(self, lock: object, others: dict[int, _NewLock]) -> None:
        self._lock = lock
        self._others = others

    def __reduce__(self) -> tuple[Any, ...]:
        # A condition may use one of the other locks.
        inner = self._others.get(id(getattr(self._lock, "_lock", None)))
        return _LOCKS[type(self._lock)], (inner,) if inner else ()


def copy_of_wrapper(value: Any) -> tuple[Any, ...] | None:
    """For a decorator's object, as of cachetools, that would only name the script's function. It gets new locks."""
    state = vars(value) if callable(value) and type(value) is not FunctionType and type(value).__dictoffset__ else {}
    is_wrapper = "__wrapped__" in state and state.get("__module__") == "__main__"
    if not is_wrapper or value.__new__ is not object.__new__ or not isinstance(value.__reduce_ex__(5), str):
        return None
    locks: dict[int, _NewLock] = {}
    locks.update({id(member): _NewLock(member, locks) for member in state.values() if type(member) in _LOCKS})
    return object.__new__, (type(value),), {name: locks.get(id(member), member) for name, member in state.items()}


class _Plain(cloudpickle.Pickler):  # type: ignore[misc]
    dispatch_table = cloudpickle.Pickler.dispatch_table.new_child(
        {weakref.WeakKeyDictionary: lambda table: (type(table), (), None, None, iter(list(table.items())))}
    )
    if sys.version_info < (3, 12):
        # It holds a lock.
        dispatch_table[functools.cached_property] = lambda it: (type(it), (it.func,), {"attrname": it.attrname})

    def reducer_override(self, value: Any) -> Any:
        if type(value) is CACHED and not is_importable(value):
            state = {name: member for name, member in vars(value).items() if name in functools.WRAPPER_ASSIGNMENTS}
            return _with_cache, (value.__wrapped__, value.cache_parameters(), self.cache_key(value)), state
        if reduced := by_name(value) or copy_of_wrapper(value) or _types.copy_of(value):
            return reduced
        is_function = type(value) is FunctionType
        if is_function and sys.version_info >= (3, 14) and not is_importable(value):
            value = _types.with_readable_annotations(value)
        reduced = super().reducer_override(value)
        if reduced is NotImplemented or len(reduced) <= 2:
            return reduced
        if is_function and sys.version_info >= (3, 15):
            _types.resolve_lazy_imports(reduced)
        return _types.complete_class(value, reduced) if isinstance(value, type) else reduced

    def cache_key(self, function: object) -> bytes:
        return b""


class Pickler(_Plain):
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        for module in [module for module in _unsearched if module in sys.modules]:
            for name, value in list(vars(sys.modules[module]).items()):
                is_bound = is_generator(getattr(value, "__self__", None)) if "random" in module else name[0] != "_"
                if is_bound and not isinstance(value, ModuleType) and not is_importable(value):
                    _named[id(value)] = module, name, value
            with contextlib.suppress(ValueError):
                _unsearched.remove(module)

    def cache_key(self, function: object) -> bytes:
        """A process keeps a function's cache between calls, as long as its code and its globals are the same."""
        digest = hashlib.sha256()
        _Plain(SimpleNamespace(write=lambda data: digest.update(pickle.PickleBuffer(data).raw())), 5).dump(function)
        return digest.digest()


@functools.lru_cache(256)
def _caches(key: bytes) -> dict[None, object]:
    return {}


def _with_cache(function: Callable[..., object], parameters: dict[str, Any], key: bytes) -> object:
    cached = functools.lru_cache(**parameters)(function)
    return _caches(key).setdefault(None, cached) if key else cached


def dump(value: object, kind: type[Pickler] = Pickler) -> bytes:
    file = io.BytesIO()
    kind(file, protocol=5).dump(value)
    return file.getvalue()


def _finds_remedy(value: object, error: Exception) -> bool:
    """Returns true if a global of `value` now travels by name. Otherwise `error` names the one that has failed."""
    functions: list[tuple[FunctionType, dict[str, object]]] = []
    modules: set[str] = set()

    class Recorder(Pickler):
        def reducer_override(self, value: Any) -> Any:
            modules.add(type(value).__module__)
            reduced = super().reducer_override(value)
            if isinstance(value, FunctionType) and reduced is not NotImplemented and len(reduced) > 2:
                functions.append((value, reduced[2][1]["__globals__"]))
            return reduced

    with contextlib.suppress(Exception):
        dump(value, Recorder)
    culprit = ""
    for function, names in functions:
        for name, used in names.items():
            with contextlib.suppress(Exception):
                dump(used)
                continue
            owners = [module for module in list(sys.modules) if _sources.globals_of(module).get(name) is used]
            owner = next((module for module in owners if not module.endswith("main__")), None)
            # Another one of these would not connect the calls with the program.
            if owner and id(used) not in _named and not type(used).__module__.startswith("multiprocessing."):
                _named[id(used)] = owner, name, used
                return True
            if not culprit or not _sources.is_installed(function.__code__.co_filename):
                culprit = f"the global {name!r}, which {function.__qualname__} uses"
    how = "Create it inside the function or in an initializer=, or move it into a module that the script imports"
    if modules & {"multiprocessing.synchronize", "multiprocessing.queues", "multiprocessing.sharedctypes"}:
        culprit, how = culprit or "it", "Use the locks, queues and values of a multiprocessing.Manager"
    if culprit:
        error.args = (f"{error}: calls cannot get {culprit}. {how}",)
    return False


def with_remedies(attempt: Callable[[], _T], value: object) -> _T:
    """Repeats an attempt to pickle `value` while that may help. Raises the exception of the last one."""
    while True:
        try:
            return attempt()
        except (pickle.PicklingError, AttributeError, RuntimeError, TypeError, ValueError) as error:
            if not _finds_remedy(value, error):
                raise
