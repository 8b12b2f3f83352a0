"""Lets `pickle` find the functions and classes of the caller's script in the `__main__` of a call's process.

They arrive by value, so no module has them. `multiprocessing`, PyTorch's `DataLoader` and `torch.save` refer to them by
name. A forked child inherits them. One from `spawn` or `forkserver` cannot import the script, so it gets a copy of them
when it starts.
"""

from __future__ import annotations

import contextlib
import functools
import io
import pickle
import sys
import weakref
from collections.abc import Callable, Collection
from types import FunctionType, ModuleType
from typing import Any

import cloudpickle

from .._code import _import_hooks
from .._pickling._pickler import Pickler

# A child loads this before `multiprocessing` sets its path.
_ADOPT = "import sys; sys.path[:] = path; from mutirao._worker._main_module import adopt; adopt(*parts)"

# The latest definition of each name. It must not keep the globals of a finished call alive.
_defined: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()

# In a child: the pickle of its parent's definitions until one is needed, and the definitions from then on.
_unloaded: list[bytes] = []
_loaded: list[object] = []


def install(heritage: Callable[[], object]) -> None:
    """Call it once, before the first call is loaded. Each child loads a pickle of what `heritage` returns."""
    names = vars(sys.modules["__main__"])
    # This one has started the process.
    names.pop("main", None)
    names["__getattr__"] = _find
    for sample in (lambda: None, type("Sample", (), {})):
        # With a cloudpickle that works differently, the lookups fail as they do with loky.
        with contextlib.suppress(AttributeError, LookupError, TypeError):
            _watch(cloudpickle.Pickler(io.BytesIO()).reducer_override(sample)[5])
    _import_hooks.after_import("multiprocessing.spawn", functools.partial(_adapt_spawn, heritage))


def _watch(set_state: Callable[[Any, Any], object]) -> None:
    """Wraps the function with which cloudpickle completes a function or a class."""

    @functools.wraps(set_state)
    def set_and_define(definition: Any, state: Any) -> object:
        result = set_state(definition, state)
        if definition.__module__ == "__main__" and definition.__qualname__.isidentifier():
            _defined[definition.__qualname__] = definition
        return result

    setattr(sys.modules[set_state.__module__], set_state.__name__, set_and_define)


def _find(name: str) -> object:
    # A call whose own pickle only names something must not get an earlier call's definition of it.
    if not name.endswith("__") and sys._getframe(1).f_globals.get("__name__") != "mutirao._worker._runner":
        while _unloaded:
            _loaded.append(pickle.loads(_unloaded.pop()))
        if (found := _defined.get(name)) is not None:
            # A decorator may have put an object in the place of a function.
            return found.__globals__.get(name, found) if isinstance(found, FunctionType) else found
    raise AttributeError(f"module '__main__' has no attribute {name!r}")


def _adapt_spawn(heritage: Callable[[], object], spawn: ModuleType) -> None:
    describe = spawn.get_preparation_data

    @functools.wraps(describe)
    def describe_with_script(name: str) -> dict[str, Any]:
        data: dict[str, Any] = describe(name)
        # With `runpy`, a call may have a real script as its `__main__`.
        if vars(sys.modules["__main__"]).get("__getattr__") is _find:
            data.pop("init_main_from_path", None)
        return {**data, "mutirao": _Adoption(heritage)}

    vars(spawn)["get_preparation_data"] = describe_with_script


class _Adoption:
    def __init__(self, heritage: Callable[[], object]) -> None:
        self._heritage = heritage

    def __reduce__(self) -> tuple[Any, ...]:
        """Locks and queues among the globals can be pickled only now, while the child is being started."""
        parts = pickle.dumps(self._heritage()), _unloaded[0] if _unloaded else _dump_definitions()
        return exec, (_ADOPT, {"path": sys.path, "parts": parts})


def adopt(heritage: bytes, definitions: bytes) -> None:
    """The first step of a child."""
    pickle.loads(heritage)
    _unloaded.append(definitions)


class _Pickler(Pickler):
    """Leaves out the globals that have these ids. A child can assign them itself, as under the standard pool."""

    left_out: Collection[int] = ()

    def reducer_override(self, value: object) -> Any:
        reduced = super().reducer_override(value)
        if self.left_out and isinstance(value, FunctionType) and reduced is not NotImplemented and len(reduced) > 2:
            names = reduced[2][1]["__globals__"]
            reduced[2][1]["__globals__"] = {name: it for name, it in names.items() if id(it) not in self.left_out}
        return reduced


def _dump(value: object, left_out: Collection[int]) -> bytes:
    """Is empty if the value cannot be pickled."""
    file = io.BytesIO()
    pickler = _Pickler(file, protocol=5)
    pickler.left_out = left_out
    try:
        pickler.dump(value)
    except Exception:
        return b""
    return file.getvalue()


def _dump_definitions() -> bytes:
    """One pickle, so that they share their globals. The call may have put a connection or a file into these."""
    definitions = list(_defined.values())
    if whole := _dump(definitions, ()):
        return whole
    members = [member for it in definitions for member in (vars(it).values() if isinstance(it, type) else [it])]
    values = {id(value): value for it in members if isinstance(it, FunctionType) for value in it.__globals__.values()}
    left_out = {key for key, it in values.items() if not isinstance(it, (FunctionType, type)) and not _dump(it, ())}
    return _dump([it for it in definitions if _dump(it, left_out)], left_out)
