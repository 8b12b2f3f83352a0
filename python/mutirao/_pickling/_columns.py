"""Keeps *columns* between calls: long strings, and large collections that hold only immutable values.

They are slow to pickle and to load, but a shallow copy is quick and as good as a deep one. So the caller pickles a
column again only if it has other items than before, and a worker's process loads it once and gives each call a copy.
"""

from __future__ import annotations

import datetime
import itertools
import operator
import pickle
import sys
import weakref
from collections.abc import Callable, Collection, Hashable, Iterable
from typing import TYPE_CHECKING, Any, Generic, TypeVar

if TYPE_CHECKING:
    from ._shared import File

_T = TypeVar("_T")

# The name of a column's file ends with this.
SUFFIX = ".column"

# The fewest items of a column, by the `id` of its type, because not every class can be hashed.
FEWEST = {id(kind): 4096 for kind in (list, tuple, dict, set, frozenset)} | {id(str): 1 << 20, id(bytes): 1 << 20}

_IMMUTABLE = (str, int, float, type(None), bytes, bool, complex, datetime.date, datetime.timedelta)

# How much is kept of columns that the last call has not used, in bytes of their pickles.
_MAX_UNUSED = 8 << 20


def is_long_array(value: Any) -> bool:
    is_array = type(value) is getattr(sys.modules.get("numpy"), "ndarray", None)
    return is_array and value.dtype.kind == "O" and value.size >= FEWEST[id(list)]


def items_of(column: Any) -> Iterable[Any]:
    if type(column) in (str, bytes):
        return [column]
    if type(column) is dict:
        return itertools.chain(column, column.values())
    items: Iterable[Any] = getattr(column, "flat", column)
    return items


def are_immutable(items: Iterable[object]) -> bool:
    missing = type(getattr(sys.modules.get("pandas"), "NA", None))
    return all(map((*_IMMUTABLE, missing).__contains__, map(type, items)))


def have_same_items(column: Any, other: Any) -> bool:
    """Equality would take 1 for 1.0 and for True."""
    if type(column) is not type(other) or len(column) != len(other):
        return False
    if not is_long_array(column):
        return column is other or all(map(operator.is_, items_of(column), items_of(other)))
    # The bytes of such an array are the addresses of its items.
    is_alike = column.shape == other.shape and column.flags.fnc == other.flags.fnc
    return bool(is_alike and column.tobytes("A").startswith(other.ravel("A").data.cast("B")))


def copy_of(column: Any) -> Any:
    if is_long_array(column):
        return column.copy("A")
    return column.copy() if type(column) in (list, dict, set) else column


class Loaded:
    """A column in a worker's process."""

    def __init__(self, pickled: bytes) -> None:
        self._column = pickle.loads(pickled)
        self._last: Any = object()
        self._references_when_free = sys.getrefcount(self._last)

    def copy(self) -> Any:
        """An array is compared more quickly than it is copied, so one that nobody has kept or changed is used again."""
        if not is_long_array(self._column):
            return copy_of(self._column)
        is_free = sys.getrefcount(self._last) == self._references_when_free and not weakref.getweakrefcount(self._last)
        if not (is_free and have_same_items(self._column, self._last) and self._last.flags.writeable):
            self._last = copy_of(self._column)
        return self._last


class Copy:
    """Is loaded as a copy of the column that a buffer stands for."""

    def __init__(self, buffer: pickle.PickleBuffer) -> None:
        self._buffer = buffer

    def __reduce__(self) -> tuple[Any, ...]:
        return Loaded.copy, (self._buffer,)


class Recent(Generic[_T]):
    """What is kept for the columns of the last calls."""

    def __init__(self) -> None:
        self.kept: dict[Hashable, _T] = {}
        self._unused: dict[Hashable, int] = {}
        self._used: dict[Hashable, int] = {}

    def use(self, key: Hashable, value: _T, size: int) -> _T:
        self.kept[key] = value
        self._unused.pop(key, None)
        self._used[key] = size
        return value

    def end_call(self) -> None:
        """Forgets the oldest of those that this call has not used."""
        while sum(self._unused.values()) > _MAX_UNUSED:
            oldest = next(iter(self._unused))
            del self._unused[oldest], self.kept[oldest]
        self._unused.update(self._used)
        self._used.clear()


class Files:
    """The files of the columns in calls, or in one `shared` value. `store` writes a pickle."""

    def __init__(self, store: Callable[[bytes], File], shared: object = None) -> None:
        # The `id` of each string that is an argument by itself. A collection that has one of them is pickled with it.
        self.loose: Collection[int] = ()
        self._store = store
        self._shared = shared
        self._recent: Recent[tuple[object, File]] = Recent()
        # The values that were examined for this call, by `id`.
        self._seen: dict[int, tuple[object, File | None]] = {}

    def of(self, value: Any) -> File | None:
        """`None` unless this long value is a column."""
        if id(value) not in self._seen:
            self._seen[id(value)] = value, self._find(value)
        return self._seen[id(value)][1]

    def _find(self, value: Any) -> File | None:
        if self._shared is None and type(value) in (list, tuple, dict, set, frozenset):
            # Numbers are pickled as quickly as they are compared.
            has_text = str in map(type, itertools.islice(value, 16))
            if not has_text or self.loose and any(map(self.loose.__contains__, map(id, items_of(value)))):
                return None
        for copy, file in self._recent.kept.values():
            if have_same_items(value, copy):
                return self._recent.use(file, (copy, file), file.size)[1]
        items = items_of(value)
        if value is self._shared:
            # Nothing outside it can refer to its rows.
            items = itertools.chain.from_iterable(item if type(item) is tuple else [item] for item in items)
        if not are_immutable(items):
            return None
        file = self._store(pickle.dumps(value, 5))
        return self._recent.use(file, (copy_of(value), file), file.size)[1]

    def has_built_in(self) -> bool:
        """Whether this call has a column that is no array."""
        return any(file and not is_long_array(value) for value, file in self._seen.values())

    def end_call(self) -> None:
        if self._seen:
            self._seen.clear()
            self._recent.end_call()
