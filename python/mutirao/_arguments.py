"""Pickles calls. What is too large for a line becomes a file, and equal contents become the same file.

A call is a series of pickles: its large parts, and then the call itself. One pickler writes them all, so a later one
refers to the objects in earlier ones. `_runner` gets each as its bytes or the name of their file, and the names of the
files with the large buffers.
"""

from __future__ import annotations

import inspect
import io
import itertools
import marshal
import pickle
import weakref
from collections.abc import Callable, Iterable
from pathlib import Path
from types import CodeType
from typing import Any, Union

import cloudpickle

from . import _memmaps
from ._kit import Kit

Pickled = tuple[list[Union[bytes, str]], list[str]]

# The longest pickle that travels in its job, and the shortest buffer that does not, in bytes.
_MAX_INLINE = 32 << 10

# The most buffers of a call that get files of their own. Each keeps a file open on the worker.
_MAX_BUFFERS = 128

# How many large parts are remembered by their beginnings.
_MAX_RANKS = 100_000

# How many contents are remembered beyond those of one call, and how many bytes of them.
_MAX_KNOWN = 32
_MAX_KNOWN_BYTES = 2 << 30

# Each function that travels by value brings some of these. They go by name, and need no examination.
_HELPERS = {id(it) for it in (marshal.loads, *vars(cloudpickle.cloudpickle).values()) if inspect.isroutine(it)}

# The files and the cells of notebooks from which code has travelled.
sources: set[str] = set()


class File:
    """It is deleted when nothing refers to it."""

    def __init__(self, path: Path, content: bytes) -> None:
        self.path = path
        path.write_bytes(content)
        weakref.finalize(self, path.unlink, missing_ok=True)


class _TooLong(Exception):
    """Its argument is a hash of how the pickle begins."""


class _Short(io.BytesIO):
    """Ends the pickling of a large value early."""

    def write(self, data: Any) -> int:
        if self.tell() + memoryview(data).nbytes > _MAX_INLINE:
            raise _TooLong(hash(bytes(pickle.PickleBuffer(data).raw()[:_MAX_INLINE])))
        return super().write(data)


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    kit: Kit
    shares_disk: bool

    def reducer_override(self, value: object) -> Any:
        if isinstance(value, CodeType):
            # Unlike cloudpickle's own way, this keeps the name of the file for tracebacks. It is quicker too.
            sources.add(value.co_filename)
            return marshal.loads, (marshal.dumps(value),)
        if id(value) in _HELPERS:
            return NotImplemented
        self.kit.notice(value)
        return _memmaps.reduce(value, self.shares_disk) or super().reducer_override(value)


class Arguments:
    """Only one thread may use it at a time."""

    def __init__(self, kit: Kit, directory: Path, shares_disk: bool) -> None:
        self._kit = kit
        self._shares_disk = shares_disk
        self._directory = directory
        self._names = itertools.count(1)
        # The last one was used last.
        self._known: list[tuple[bytes, File]] = []
        self._most_files = 0
        # The order in which large parts were first seen, by the hashes of their beginnings.
        self._ranks: dict[int, int] = {}

    def whole(self, value: object) -> bytes:
        """An ordinary pickle."""
        file = io.BytesIO()
        self._pickler(file, None).dump(value)
        return file.getvalue()

    def call(self, call: object, parts: Iterable[object]) -> tuple[Pickled, list[File]]:
        """Pickles a call, and lists its files. `parts` are objects in it that other calls may have too."""
        try:
            bodies, buffers = self._pickle([call], _Short())
        except _TooLong:
            bodies, buffers = self._pickle([*self._large_among(parts), call], io.BytesIO())
        files: dict[File, None] = {}

        def name_of(content: memoryview) -> str:
            file = self._file_with(content)
            files[file] = None
            return file.path.name

        *large, rest = bodies
        pickles: list[bytes | str] = [name_of(memoryview(body)) for body in large]
        pickles.append(rest if len(rest) <= _MAX_INLINE else name_of(memoryview(rest)))
        names = [name_of(view) for view in buffers]
        if files:
            self._forget_old(len(files))
        return (pickles, names), list(files)

    def _large_among(self, parts: Iterable[object]) -> list[object]:
        """Those that earlier calls had come first, because the bytes of a pickle depend on the pickles before it."""
        if len(self._ranks) > _MAX_RANKS:
            self._ranks.clear()
        large: list[tuple[int, object]] = []
        for part in {id(part): part for part in parts}.values():
            try:
                self._pickle([part], _Short())
            except _TooLong as beginning:
                large.append((self._ranks.setdefault(beginning.args[0], len(self._ranks)), part))
        return [part for _, part in sorted(large, key=lambda ranked: ranked[0])]

    def _pickler(self, out: io.BytesIO, is_inline: Callable[[pickle.PickleBuffer], bool] | None) -> _Pickler:
        pickler = _Pickler(out, protocol=5, buffer_callback=is_inline)
        pickler.kit = self._kit
        pickler.shares_disk = self._shares_disk
        return pickler

    def _pickle(self, values: list[object], out: io.BytesIO) -> tuple[list[bytes], list[memoryview]]:
        bodies: list[bytes] = []
        buffers: list[memoryview] = []

        def is_inline(buffer: pickle.PickleBuffer) -> bool:
            view = buffer.raw()
            if view.nbytes < _MAX_INLINE or len(buffers) == _MAX_BUFFERS:
                return True
            buffers.append(view)
            return False

        pickler = self._pickler(out, is_inline)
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

    def _file_with(self, content: memoryview) -> File:
        """Compares the bytes each time, because the caller may have changed an array since the last call."""
        for at in reversed(range(len(self._known))):
            # Unlike `==` with a view, this runs at the speed of memory.
            if len(self._known[at][0]) == len(content) and self._known[at][0].startswith(content):
                self._known.append(self._known.pop(at))
                return self._known[-1][1]
        copy = bytes(content)
        self._known.append((copy, File(self._directory / f"argument-{next(self._names)}", copy)))
        return self._known[-1][1]
