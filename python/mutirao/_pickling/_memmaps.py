"""Pickles the arrays whose writes belong into a file: a writable `numpy.memmap`, and views of one.

The workers of a private cluster open the same file. Others get a read-only copy, so that no write is lost unnoticed.
"""

from __future__ import annotations

import importlib
import mmap
import os
import sys
from collections.abc import Callable
from typing import Any

ADVICE = (
    "In a lab, a writable memmap arrives as a read-only copy, because writes to it would be lost. "
    "Return the values from the call, and assign them in your program"
)

# Whether this process has received such a copy.
has_read_only = False


def reduce(array: Any, shares_disk: bool, as_file: Callable[[Any], tuple[Any, ...] | None]) -> tuple[Any, ...] | None:
    """How a worker makes this value. `None` unless it is such an array. `as_file` says the same of a large copy."""
    numpy = sys.modules.get("numpy")
    if numpy is None or type(array).__module__ != "numpy" or type(array) not in (numpy.ndarray, numpy.memmap):
        return None
    whole = array
    while whole is not None and not isinstance(base := getattr(whole, "base", None), mmap.mmap):
        whole = base
    if not isinstance(whole, numpy.memmap) or whole.mode not in ("r+", "w+") or not array.size:
        return None
    if not (shares_disk and array.flags.writeable and whole.filename and os.path.isfile(whole.filename)):
        return _read_only, as_file(array) or (numpy.ndarray.view, (numpy.array(array), type(array)))
    start = array.ctypes.data - whole.ctypes.data
    layout = {"shape": array.shape, "dtype": array.dtype, "offset": start, "strides": array.strides}
    return _reopen, (type(array), whole.filename, whole.offset, whole.nbytes, layout)


def _read_only(make: Callable[..., Any], parts: tuple[Any, ...]) -> Any:
    global has_read_only
    has_read_only = True
    array = make(*parts)
    array.flags.writeable = False
    return array


def _reopen(kind: type, path: str, offset: int, length: int, layout: dict[str, Any]) -> Any:
    numpy = importlib.import_module("numpy")
    return numpy.ndarray(buffer=numpy.memmap(path, "u1", "r+", offset, length), **layout).view(kind)
