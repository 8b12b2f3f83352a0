"""Loads results so that their objects belong to the program's own classes, and leaves those classes unchanged.

A class of a script travels by value, with an id that cloudpickle draws in each process. A stored result therefore has
ids that mean nothing to a later run. So each answer repeats the ids of its call's classes, in the order in which the
call's digest has met them. Calls with equal digests have the same order, which tells what each old id stands for.

cloudpickle would also overwrite a known class with the worker's copy. Its methods would then keep the globals of that
moment, and the identities of later calls would depend on which results had arrived.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
import io
import json
import pickle
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import cloudpickle

from . import _types

_CLOUDPICKLE: Any = cloudpickle.cloudpickle
_KNOWN: Any = getattr(_CLOUDPICKLE, "_DYNAMIC_CLASS_TRACKER_BY_ID", {})

# The functions that make a class in a pickle, with the places of its name and its id among their arguments.
_MAKERS = {"_make_skeleton_class": (1, 4), "_make_skeleton_enum": (1, 5), "_make_typevar": (0, 5)}

_PRIVATE = (*_MAKERS, "_class_setstate", "_get_or_create_tracker_id", "_DYNAMIC_CLASS_TRACKER_BY_ID")
_IS_SUPPORTED = all(hasattr(_CLOUDPICKLE, name) for name in _PRIVATE)

# A longer pickle is read where it is, without a copy. In bytes.
_MAX_COPIED = 1 << 20

# The classes that only results have brought.
_received: weakref.WeakSet[Any] = weakref.WeakSet()


def report(classes: Sequence[object]) -> bytes:
    """What the answer to a call with these classes and type variables repeats."""
    return json.dumps(list(map(_CLOUDPICKLE._get_or_create_tracker_id, classes))).encode() if _IS_SUPPORTED else b""


class Counterparts:
    """Finds the classes of a call in the stored answer to an equal call.

    An answer of release 0.5.0 has no report, so its classes are found by their names. A call may also make a class of
    such a name itself, so ask `are_right` before the result is used.
    """

    def __init__(self, classes: Sequence[Any], reported: bytes) -> None:
        self._is_ambiguous = bool(classes) and not _IS_SUPPORTED
        # The classes that were found by name, each with its state in the result.
        self._guessed: list[tuple[type, Any]] = []
        self._by_id: dict[str, Any] = {}
        self._by_name = [] if reported else list({id(kind): kind for kind in classes}.values())
        if reported:
            try:
                ids = json.loads(reported)
                self._by_id = dict(zip(ids, classes))
                self._is_ambiguous |= len(ids) != len(classes)
            except (ValueError, TypeError, RecursionError):
                self._is_ambiguous = True

    @contextlib.contextmanager
    def in_use(self) -> Iterator[None]:
        """Applies to `load` on this thread."""
        for old_id, kind in self._by_id.items():
            # The call may also have pickled objects itself, into its result or a file.
            _KNOWN.setdefault(old_id, kind)
        token = _counterparts.set(self)
        try:
            yield
        finally:
            _counterparts.reset(token)

    def has_guessed(self) -> bool:
        """Whether an error while loading may be due to a wrong class."""
        return self._is_ambiguous or bool(self._by_name and self._by_id)

    def are_right(self, has_state: Callable[[type, Any, list[Any]], bool]) -> bool:
        """After `load`: whether the result has the same classes as a new one would."""
        checks = (has_state(kind, state, self._named(kind.__name__)) for kind, state in self._guessed)
        return not self._is_ambiguous and all(checks)

    def _named(self, name: str) -> list[Any]:
        return [kind for kind in self._by_name if kind.__name__ == name]

    def _find(self, old_id: str, name: str) -> Any:
        if old_id not in self._by_id and (namesakes := self._named(name)):
            # A dataclass with slots has a namesake, which a result and a call have in the same order.
            unused = [kind for kind in namesakes if kind not in self._by_id.values()]
            self._is_ambiguous |= not unused
            self._by_id[old_id] = (unused or namesakes)[0]
        return self._by_id.get(old_id)


_counterparts: contextvars.ContextVar[Counterparts | None] = contextvars.ContextVar("counterparts", default=None)


def _find_or_make(make: Callable[..., Any], name_at: int, id_at: int, *args: Any) -> Any:
    """Even a class that is made only to be dropped would run the `__init_subclass__` of its bases."""
    counterparts = _counterparts.get()
    kind = counterparts._find(args[id_at], args[name_at]) if counterparts else None
    if kind is None:
        kind = _KNOWN.get(args[id_at])
    if kind is None and isinstance(kind := make(*args), type):
        _received.add(kind)
    return kind


def _set_state(set_state: Callable[[type, Any], object], kind: type, state: Any) -> None:
    counterparts = _counterparts.get()
    if counterparts and kind in counterparts._by_name:
        counterparts._guessed.append((kind, state))
    elif kind in _received:
        set_state(kind, state)


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        if module not in (_CLOUDPICKLE.__name__, _types.__name__) or not _IS_SUPPORTED:
            return found
        if name in _MAKERS:
            return functools.partial(_find_or_make, found, *_MAKERS[name])
        return functools.partial(_set_state, found) if name in ("_class_setstate", "set_enum_state") else found


class _View(io.RawIOBase):
    def __init__(self, content: bytes | memoryview) -> None:
        self._rest = memoryview(content)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        piece = self._rest[: len(buffer)]
        buffer[: len(piece)] = piece
        self._rest = self._rest[len(piece) :]
        return len(piece)


def load(pickled: bytes | memoryview) -> Any:
    """Loads a pickle from a trusted sender."""
    file = io.BytesIO(pickled) if len(pickled) <= _MAX_COPIED else io.BufferedReader(_View(pickled))
    return _Unpickler(file).load()
