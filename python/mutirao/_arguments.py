"""Pickles calls. What is too large for a line becomes a file, and equal contents become the same file.

A pickle is a pair: its bytes or the name of their file, and the names of the files with its large buffers. `_runner`
loads it.
"""

from __future__ import annotations

import inspect
import io
import itertools
import marshal
import pickle
import weakref
from collections.abc import Iterable
from pathlib import Path
from types import CodeType
from typing import Any, Union

import cloudpickle

from ._kit import Kit

Pickled = tuple[Union[bytes, str], list[str]]

# The longest pickle that travels in its job, and the shortest buffer that does not, in bytes.
_MAX_INLINE = 32 << 10

# How many contents are remembered, and how many bytes of them beyond the newest.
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
    pass


class _Short(io.BytesIO):
    """Ends the pickling of a large value early."""

    def write(self, data: Any) -> int:
        if self.tell() + memoryview(data).nbytes > _MAX_INLINE:
            raise _TooLong
        return super().write(data)


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    kit: Kit

    def reducer_override(self, value: object) -> Any:
        if isinstance(value, CodeType):
            # Unlike cloudpickle's own way, this keeps the name of the file for tracebacks. It is quicker too.
            sources.add(value.co_filename)
            return marshal.loads, (marshal.dumps(value),)
        if id(value) in _HELPERS:
            return NotImplemented
        self.kit.notice(value)
        return super().reducer_override(value)


class _PicklerOfRest(_Pickler):
    """Refers to the parts that were pickled on their own."""

    parts: dict[int, tuple[str, Pickled]]

    def persistent_id(self, value: object) -> tuple[str, Pickled] | None:
        return self.parts.get(id(value))


class Arguments:
    """Only one thread may use it at a time."""

    def __init__(self, kit: Kit, directory: Path) -> None:
        self._kit = kit
        self._directory = directory
        self._names = itertools.count(1)
        # The last one was used last.
        self._known: list[tuple[bytes, File]] = []

    def whole(self, value: object) -> bytes:
        """An ordinary pickle."""
        file = io.BytesIO()
        pickler = _Pickler(file, protocol=5)
        pickler.kit = self._kit
        pickler.dump(value)
        return file.getvalue()

    def call(self, call: object, parts: Iterable[object]) -> tuple[Pickled, list[File]]:
        """Pickles a call, and lists its files. `parts` are objects in it that other calls may have too."""
        files: dict[File, None] = {}
        try:
            return self._pickle(call, _Short(), files), list(files)
        except _TooLong:
            files.clear()
        large: dict[int, tuple[str, Pickled]] = {}
        for part in {id(part): part for part in parts}.values():
            own: dict[File, None] = {}
            pickled = self._pickle(part, io.BytesIO(), own)
            if isinstance(pickled[0], str):
                large[id(part)] = (str(len(large)), pickled)
                files.update(own)
        return self._pickle(call, io.BytesIO(), files, large), list(files)

    def _pickle(
        self,
        value: object,
        out: io.BytesIO,
        files: dict[File, None],
        parts: dict[int, tuple[str, Pickled]] | None = None,
    ) -> Pickled:
        buffers: list[memoryview] = []

        def is_inline(buffer: pickle.PickleBuffer) -> bool:
            view = buffer.raw()
            if view.nbytes >= _MAX_INLINE:
                buffers.append(view)
            return view.nbytes < _MAX_INLINE

        def name_of(content: memoryview) -> str:
            file = self._file_with(content)
            files[file] = None
            return file.path.name

        pickler = (_PicklerOfRest if parts else _Pickler)(out, protocol=5, buffer_callback=is_inline)
        pickler.kit = self._kit
        pickler.parts = parts
        pickler.dump(value)
        body = out.getvalue()
        return body if len(body) <= _MAX_INLINE else name_of(memoryview(body)), [name_of(view) for view in buffers]

    def _file_with(self, content: memoryview) -> File:
        """Compares the bytes each time, because the caller may have changed an array since the last call."""
        for at in reversed(range(len(self._known))):
            # Unlike `==` with a view, this runs at the speed of memory.
            if len(self._known[at][0]) == len(content) and self._known[at][0].startswith(content):
                self._known.append(self._known.pop(at))
                return self._known[-1][1]
        while len(self._known) >= _MAX_KNOWN or sum(len(known) for known, _ in self._known) > _MAX_KNOWN_BYTES:
            del self._known[0]
        copy = bytes(content)
        self._known.append((copy, File(self._directory / f"argument-{next(self._names)}", copy)))
        return self._known[-1][1]
