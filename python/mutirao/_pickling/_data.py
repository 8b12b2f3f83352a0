"""Pickles results so that plain data can be loaded without trusting its sender.

A worker writes each type of a fixed list as a call of `build` with numbers, strings and bytes. `load_data` knows no
other global name, so a pickle can neither call nor change anything here. All other types are pickled as usual, and
need `load`.
"""

from __future__ import annotations

import collections
import contextlib
import datetime
import importlib
import io
import pickle
import sys
import weakref
from collections.abc import Callable
from typing import Any, NoReturn

from .._aliases import ALIASES
from . import _classes, _pickler

load = _classes.load


class NotData(pickle.UnpicklingError):
    """A pickle holds more than data. The message names what."""


def _dtype(description: Any) -> Any:
    dtype = importlib.import_module("numpy.lib.format").descr_to_dtype(description)
    # Such an array would take its bytes for addresses.
    if dtype.hasobject:
        raise NotData("an array of objects")
    return dtype


def _array(description: Any, shape: tuple[int, ...], order: str, data: bytes) -> Any:
    if not isinstance(data, (bytes, bytearray)):
        raise NotData("an array without bytes")
    writable = data if isinstance(data, bytearray) else bytearray(data)
    return importlib.import_module("numpy").ndarray(shape, _dtype(description), writable, order=order)


def _zone(offset: datetime.timedelta | tuple[datetime.timedelta, str] | None) -> datetime.timezone | None:
    if isinstance(offset, tuple):
        return datetime.timezone(*offset)
    return None if offset is None else datetime.timezone(offset)


_BUILDERS: dict[str, Callable[..., Any]] = {
    "complex": complex,
    "range": range,
    "date": datetime.date,
    "timedelta": datetime.timedelta,
    "time": lambda offset, fold, *parts: datetime.time(*parts).replace(tzinfo=_zone(offset), fold=fold),
    "datetime": lambda offset, fold, *parts: datetime.datetime(*parts).replace(tzinfo=_zone(offset), fold=fold),
    "Decimal": lambda text: importlib.import_module("decimal").Decimal(text),
    "Fraction": lambda above, below: importlib.import_module("fractions").Fraction(int(above), int(below)),
    "Counter": collections.Counter,
    "OrderedDict": collections.OrderedDict,
    "deque": lambda longest: collections.deque(maxlen=longest),
    "array": _array,
    "scalar": lambda description, data: _array(description, (), "C", data)[()],
}


def build(kind: str, *parts: Any) -> Any:
    return _BUILDERS[kind](*parts)


def _reduce(value: Any) -> tuple[Any, ...] | None:
    """How `build` makes a value, if its exact type is on the list."""
    kind = type(value)
    name = kind.__name__
    if kind is complex:
        return build, (name, value.real, value.imag)
    if kind is range:
        return build, (name, value.start, value.stop, value.step)
    if kind is datetime.date:
        return build, (name, value.year, value.month, value.day)
    if kind is datetime.timedelta:
        return build, (name, value.days, value.seconds, value.microseconds)
    if kind in (datetime.time, datetime.datetime) and isinstance(value.tzinfo, (type(None), datetime.timezone)):
        day = (value.year, value.month, value.day) if kind is datetime.datetime else ()
        clock = (value.hour, value.minute, value.second, value.microsecond)
        zone: Any = value.tzinfo
        return build, (name, zone and zone.__getinitargs__(), value.fold, *day, *clock)
    if kind in (collections.Counter, collections.OrderedDict) and not vars(value):
        return build, (name,), None, None, iter(value.items())
    if kind is collections.deque:
        return build, (name, value.maxlen), None, iter(value)
    if (kind.__module__, name) == ("decimal", "Decimal"):
        return build, (name, str(value))
    if (kind.__module__, name) == ("fractions", "Fraction"):
        return build, (name, value.numerator, value.denominator)
    return _reduce_numpy(value) if kind.__module__ == "numpy" else None


def _reduce_numpy(value: Any) -> tuple[Any, ...] | None:
    numpy = sys.modules["numpy"]
    is_scalar = isinstance(value, numpy.generic)
    if not (is_scalar or type(value) is numpy.ndarray):
        return None
    if (
        value.dtype.hasobject
        or value.dtype.metadata
        or value.dtype.isbuiltin == 2
        or value.dtype.kind not in "biufcmMSUV"
    ):
        return None
    try:
        # NumPy would warn about the empty metadata that unpickled times have.
        dtype = numpy.dtype(value.dtype.str) if value.dtype.kind in "mM" else value.dtype
        description = importlib.import_module("numpy.lib.format").dtype_to_descr(dtype)
    except ValueError:
        # Its fields overlap or are out of order, as in `table[["y", "x"]]`.
        return None
    if _dtype(description) != value.dtype:
        return None
    if is_scalar:
        return build, ("scalar", description, value.tobytes())
    order = "F" if value.flags.f_contiguous and not value.flags.c_contiguous else "C"
    data = pickle.PickleBuffer(value.ravel(order).view("u1")) if value.nbytes else b""
    return build, ("array", description, value.shape, order, data)


class _Pickler(_pickler.Pickler):
    def reducer_override(self, value: Any) -> Any:
        return _reduce(value) or super().reducer_override(value)


def dump(value: Any) -> bytes:
    if type(value) in (type(None), bool, int, float, str, bytes):
        return pickle.dumps(value, 5)
    return _pickler.dump(value, _Pickler)


class _DataPickler(pickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        reduced = NotImplemented if value is build else _reduce(value)
        if reduced is None:
            raise NotData(type(value).__name__)
        return reduced


def _dump_data(value: Any) -> bytes:
    file = io.BytesIO()
    _DataPickler(file, protocol=5).dump(value)
    return file.getvalue()


def dump_as_guest(value: Any) -> tuple[bytes, bool]:
    """Pickles a result for a caller that may not trust it. The flag says that `_dataframes` must rebuild it."""
    if "pandas" in sys.modules:
        # Whatever goes wrong, the ordinary pickle is right: the caller trusts it or repeats the call at home.
        with contextlib.suppress(Exception):
            with contextlib.suppress(NotData):
                return _dump_data(value), False
            from . import _dataframes

            description = _dataframes.describe(value)
            _dataframes.rebuild(description)
            return _dump_data(description), True
    return dump(value), False


class _Builder:
    """Stands for `build` in one pickle, which could otherwise set attributes of that function."""

    def __call__(self, kind: str, *parts: Any) -> Any:
        return build(kind, *parts)

    def __setstate__(self, state: object) -> NoReturn:
        raise NotData("a callable")


class _DataUnpickler(pickle.Unpickler):
    builders: weakref.WeakSet[_Builder]

    def find_class(self, module: str, name: str) -> _Builder:
        if (ALIASES.get(module, module), name) != (__name__, build.__name__):
            raise NotData(ascii(f"{module}.{name}"[:200]))
        builder = _Builder()
        self.builders.add(builder)
        return builder


def load_data(pickled: bytes | memoryview) -> Any:
    """Loads a pickle from anybody. Raises `NotData`, or another exception if it is damaged."""
    unpickler = _DataUnpickler(io.BytesIO(pickled))
    builders = unpickler.builders = weakref.WeakSet()
    value = unpickler.load()
    del unpickler
    if builders:
        raise NotData("a callable")
    return value
