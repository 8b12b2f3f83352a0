"""Gives a file to the large arrays that NumPy would copy into the pickle: slices with gaps, memmaps, and times."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator
from typing import Any

# So many bytes are gathered at a time, which fit into the cache of a processor.
_PIECE = 256 << 10


def is_array(value: object) -> bool:
    numpy = sys.modules.get("numpy")
    return numpy is not None and type(value) in (numpy.ndarray, numpy.memmap)


def is_copied_by_numpy(value: Any) -> bool:
    numpy = sys.modules["numpy"]
    if value.dtype.hasobject or not value.dtype.isnative or value.dtype.kind not in "biufcmMSUV":
        return False
    # NumPy decides by its version whether an array with swapped axes keeps its layout.
    has_gaps = not value.transpose(numpy.argsort(value.strides)).flags.forc
    return has_gaps or numpy.memmap in (type(value), type(value.base)) or value.dtype.kind in "mM"


def layout_of(array: Any) -> tuple[Any, ...]:
    """What `rebuild` needs beside the bytes."""
    return type(array), array.shape, array.dtype, "F" if array.flags.fnc else "C"


def pieces_of(content: Any) -> Iterator[memoryview]:
    """The bytes of a `memoryview` or an array."""
    if isinstance(content, memoryview):
        yield content
        return
    numpy = sys.modules["numpy"]
    rows = numpy.atleast_1d(numpy.asarray(content.T if content.flags.fnc else content))
    step = max(1, _PIECE * len(rows) // rows.nbytes)
    for start in range(0, len(rows), step):
        yield memoryview(rows[start : start + step].ravel().view("u1"))


def begins(known: bytes, content: Any) -> bool:
    """Whether `known` begins with the bytes of `content`."""
    start = 0
    for piece in pieces_of(content):
        # Unlike `==` with a view, this runs at the speed of memory.
        if not known.startswith(piece, start):
            return False
        start += len(piece)
    return True


def rebuild(buffer: Any, kind: type, shape: tuple[int, ...], dtype: Any, order: str) -> Any:
    return importlib.import_module("numpy").ndarray(shape, dtype, buffer, order=order).view(kind)
