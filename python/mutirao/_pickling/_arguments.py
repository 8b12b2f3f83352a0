"""Pickles calls. What is too large for a line becomes a file, and equal contents become the same file.

A call is a series of pickles: its large parts, and then the call itself. One pickler writes them all, so a later one
refers to the objects in earlier ones. `_runner` gets each as its bytes or the name of their file, and the names of the
files with the large buffers. Columns and the files of shared values count as buffers, so no pickle has a file's name.
"""

from __future__ import annotations

import contextlib
import inspect
import io
import itertools
import marshal
import pickle
import secrets
import sys
import weakref
from collections.abc import Callable, Iterable
from pathlib import Path, PurePath
from types import CodeType, FunctionType, ModuleType
from typing import Any, Union

import cloudpickle

from .._code._kit import Kit
from .._files._root import Mentions
from . import _columns, _memmaps, _pickler, _strided
from ._shared import File, Shared

Pickled = tuple[list[Union[bytes, str]], list[str]]

# The longest pickle that travels in its job, and the shortest buffer that does not, in bytes.
_MAX_INLINE = 32 << 10

# The most buffers of a call that get files of their own. Each keeps a file open on the worker.
_MAX_BUFFERS = 128

# So many objects at the beginning of a large argument are searched for a column.
_MAX_SEARCHED = 500

# The large objects of a call are pickled in the order in which the executor first saw them, so that calls with the same
# objects get the same bytes. That order is forgotten once it has more than this many objects.
_MAX_RANKS = 100_000

# How many contents are remembered beyond those of one call, and how many bytes of them.
_MAX_KNOWN = 32
_MAX_KNOWN_BYTES = 2 << 30

# Each function that travels by value brings some of these, as helpers or annotations. They simply go by name.
_HELPERS = {id(it) for _, it in inspect.getmembers(inspect.getmodule(cloudpickle.Pickler), inspect.isroutine)}
_HELPERS.update(map(id, (marshal.loads, bool, bytes, dict, float, int, list, set, str, tuple)))

# The files and the cells of notebooks from which code has travelled.
sources: set[str] = set()


class _TooLong(Exception):
    """Its argument is a hash of how the pickle begins."""


class _Short(io.BytesIO):
    """Ends the pickling of a large value early."""

    def write(self, data: Any) -> int:
        if self.tell() + memoryview(data).nbytes > _MAX_INLINE:
            raise _TooLong(hash(bytes(pickle.PickleBuffer(data).raw()[:_MAX_INLINE])))
        return super().write(data)


class _Buffers(list[Any]):
    def __init__(self) -> None:
        self._meant: dict[pickle.PickleBuffer, object] = {}

    def stand_in_for(self, content: object) -> pickle.PickleBuffer:
        buffer = pickle.PickleBuffer(bytearray())
        self._meant[buffer] = content
        return buffer

    def is_inline(self, buffer: pickle.PickleBuffer) -> bool:
        if buffer not in self._meant and not self.takes(buffer.raw()):
            return True
        self.append(self._meant.get(buffer, buffer.raw()))
        return False

    def takes(self, content: Any) -> bool:
        return content.nbytes >= _MAX_INLINE and len(self) < _MAX_BUFFERS


class _Pickler(_pickler.Pickler):
    kit: Kit
    shares_disk: bool
    # With `project=`, this looks for the absolute path of the root.
    mentions: Mentions | None
    # The contents that get files, as `memoryview`, array or `File`. It is `None` for an ordinary pickle.
    buffers: _Buffers | None
    # Returns the file of a value if that is a column.
    column: Callable[[Any], File | None]
    # For a shared value, this collects what `kit` was told, by `id`.
    code: dict[int, object] | None = None

    def reducer_override(self, value: object) -> Any:
        if isinstance(value, CodeType):
            # Unlike cloudpickle's own way, this keeps the name of the file for tracebacks. It is quicker too.
            sources.add(value.co_filename)
            marshalled = marshal.dumps(value)
            if self.mentions:
                self.mentions.see_code(value, marshalled)
            return marshal.loads, (marshalled,)
        if id(value) in _HELPERS:
            return NotImplemented
        self.kit.notice(value)
        if self.code is not None:
            subject = value if isinstance(value, (FunctionType, type, ModuleType)) else type(value)
            self.code[id(subject)] = subject
        if type(value) is Shared:
            return self._reduce_shared(value)
        if type(value).__module__ == "numpy":
            reduced = _memmaps.reduce(value, self.shares_disk, self._reduce_array) or self._reduce_array(value)
            if reduced:
                return reduced
        usual = super().reducer_override(value)
        if usual is not NotImplemented and usual[0] is _pickler.attribute_of:
            self.kit.notice(sys.modules[usual[1][0]])
        if self.mentions and isinstance(value, PurePath):
            self.mentions.see_path(value)
        elif self.mentions and isinstance(value, FunctionType) and usual is not NotImplemented and len(usual) > 2:
            self.mentions.move_script(usual)
        return usual

    def _reduce_shared(self, shared: Shared) -> tuple[Any, ...]:
        for subject in shared._code:
            self.kit.notice(subject)
            if self.code is not None:
                self.code[id(subject)] = subject
        load, parts = shared.__reduce__()
        if self.buffers is None:
            return load, parts
        return load, tuple(self.buffers.stand_in_for(part) if isinstance(part, File) else part for part in parts)

    def _reduce_array(self, value: Any) -> tuple[Any, ...] | None:
        if self.buffers is None:
            return None
        if _columns.is_long_array(value) and (file := self.column(value)):
            return _columns.Loaded.copy, (self.buffers.stand_in_for(file),)
        if _strided.is_array(value) and self.buffers.takes(value) and _strided.is_copied_by_numpy(value):
            return _strided.rebuild, (self.buffers.stand_in_for(value), *_strided.layout_of(value))
        return None


class _ColumnPickler(_Pickler):
    """Also finds the columns of built-in types. It is slower, because it has to see every object."""

    buffers: _Buffers

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._copies: dict[int, _columns.Copy] = {}

    def persistent_id(self, value: Any) -> object:
        fewest = _columns.FEWEST.get(id(type(value)))
        if fewest and len(value) >= fewest and (file := self.column(value)):
            return self._copies.setdefault(id(value), _columns.Copy(self.buffers.stand_in_for(file)))
        return None


class _Search(_ColumnPickler):
    _seen = 0

    def persistent_id(self, value: Any) -> object:
        self._seen += 1
        if self._seen > _MAX_SEARCHED:
            raise _TooLong(0)
        return super().persistent_id(value)


class Arguments:
    """Only one thread may use it at a time."""

    def __init__(self, kit: Kit, directory: Path, shares_disk: bool, root: str = "") -> None:
        self.mentions = Mentions(root) if root else None
        self._kit = kit
        self._shares_disk = shares_disk
        self._directory = directory
        self._names = itertools.count(1)
        # The last one was used last.
        self._known: list[tuple[bytes, File]] = []
        self._most_files = 0
        # The order in which large parts were first seen, by the hashes of their beginnings.
        self._ranks: dict[int, int] = {}
        self._columns = _columns.Files(lambda pickled: self._file_with(memoryview(pickled), _columns.SUFFIX))
        # Copies of the files that other executors have shared.
        self._adopted: weakref.WeakKeyDictionary[File, File] = weakref.WeakKeyDictionary()

    def whole(self, value: object) -> bytes:
        """An ordinary pickle."""
        file = io.BytesIO()
        self._new_pickler(_Pickler, file, None).dump(value)
        self._search([file.getvalue()], is_shared=True)
        return file.getvalue()

    def share(self, value: object) -> Shared:
        """Only the handle refers to the new files."""
        out = io.BytesIO()
        buffers = _Buffers()
        pickler = self._new_pickler(_ColumnPickler, out, buffers)
        pickler.column = _columns.Files(lambda pickled: self._new_file([pickled], _columns.SUFFIX), value).of
        pickler.code = {}
        pickler.dump(value)
        body = out.getvalue()
        self._search([body], is_shared=True)
        files = [part if isinstance(part, File) else self._new_file(_strided.pieces_of(part)) for part in buffers]
        # It leaves room in the line for the rest of a call.
        is_short = len(body) <= _MAX_INLINE // 8
        return Shared(body if is_short else self._new_file([body]), files, list(pickler.code.values()))

    def call(self, call: object, parts: Iterable[object]) -> tuple[Pickled, list[File]]:
        """Pickles a call, and lists its files. `parts` are objects in it that other calls may have too."""
        try:
            bodies, buffers = self._pickle([call], _Short())
        except _TooLong:
            bodies, buffers = self._pickle_large(call, list(parts))
        finally:
            self._columns.end_call()
        self._search(bodies, is_shared=False)
        files: dict[File, None] = {}

        def name_of(content: Any) -> str:
            file = self._own(content) if isinstance(content, File) else self._file_with(content)
            files[file] = None
            return file.path.name

        *large, rest = bodies
        pickles: list[bytes | str] = [name_of(memoryview(body)) for body in large]
        pickles.append(rest if len(rest) <= _MAX_INLINE else name_of(memoryview(rest)))
        names = [name_of(view) for view in buffers]
        if files:
            self._forget_old(len(files))
        return (pickles, names), list(files)

    def _search(self, pickles: list[bytes], is_shared: bool) -> None:
        if self.mentions:
            self.mentions.end(pickles, is_shared)

    def _pickle_large(self, call: object, parts: list[object]) -> tuple[list[bytes], list[Any]]:
        large = self._large_among(parts, _Pickler)
        self._columns.loose = {id(part) for part in parts if type(part) is str}
        for part in large:
            with contextlib.suppress(_TooLong):
                self._pickle([part], _Short(), _Search)
        if not self._columns.has_built_in():
            return self._pickle([*large, call], io.BytesIO())
        return self._pickle([*self._large_among(large, _ColumnPickler), call], io.BytesIO(), _ColumnPickler)

    def _large_among(self, parts: Iterable[object], kind: type[_Pickler]) -> list[object]:
        """Those that earlier calls had come first, because the bytes of a pickle depend on the pickles before it."""
        if len(self._ranks) > _MAX_RANKS:
            self._ranks.clear()
        large: list[tuple[int, object]] = []
        for part in {id(part): part for part in parts}.values():
            try:
                self._pickle([part], _Short(), kind)
            except _TooLong as beginning:
                large.append((self._ranks.setdefault(beginning.args[0], len(self._ranks)), part))
        return [part for _, part in sorted(large, key=lambda ranked: ranked[0])]

    def _new_pickler(self, kind: type[_Pickler], out: io.BytesIO, buffers: _Buffers | None) -> _Pickler:
        pickler = kind(out, protocol=5, buffer_callback=None if buffers is None else buffers.is_inline)
        pickler.kit = self._kit
        pickler.shares_disk = self._shares_disk
        pickler.mentions = self.mentions
        if self.mentions:
            self.mentions.begin()
        pickler.buffers = buffers
        pickler.column = self._columns.of
        return pickler

    def _pickle(
        self, values: list[object], out: io.BytesIO, kind: type[_Pickler] = _Pickler
    ) -> tuple[list[bytes], list[Any]]:
        bodies: list[bytes] = []
        buffers = _Buffers()
        pickler = self._new_pickler(kind, out, buffers)
        for value in values:
            pickler.dump(value)
            bodies.append(out.getvalue())
            out.truncate(out.seek(0))
        return bodies, buffers

    def _forget_old(self, in_use: int) -> None:
        self._most_files = max(self._most_files, in_use)
        del self._known[: -self._most_files - _MAX_KNOWN]
        while sum(len(known) for known, _ in self._known[:-in_use]) > _MAX_KNOWN_BYTES:
            del self._known[0]

    def _file_with(self, content: Any, suffix: str = "") -> File:
        """Compares the bytes each time, because the caller may have changed an array since the last call."""
        for at in reversed(range(len(self._known))):
            known, file = self._known[at]
            if len(known) == content.nbytes and _strided.begins(known, content) and file.path.suffix == suffix:
                self._known.append(self._known.pop(at))
                return file
        copy = b"".join(_strided.pieces_of(content))
        self._known.append((copy, self._new_file([copy], suffix)))
        return self._known[-1][1]

    def _new_file(self, pieces: Iterable[bytes | memoryview], suffix: str = "") -> File:
        if suffix and self.mentions:
            for piece in (pieces := list(pieces)):
                self.mentions.see_shared(piece)
        # A worker's process knows a column by its name, and may also have served an earlier run of this program.
        name = secrets.token_hex(8) if suffix else next(self._names)
        return File(self._directory / f"argument-{name}{suffix}", pieces)

    def _own(self, file: File) -> File:
        if file.path.parent == self._directory:
            return file
        if file not in self._adopted:
            self._adopted[file] = self._new_file([file.read()], file.path.suffix)
        return self._adopted[file]
