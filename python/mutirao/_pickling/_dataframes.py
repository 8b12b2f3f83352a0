"""Converts a result that contains pandas objects to plain data and back, so that it needs no trust.

In a *description*, a tuple `(kind, *parts)` stands for an object, and any other value stands for itself. Objects are
rebuilt through public constructors after unpickling has finished, so a pickle can never set their state. A rebuilt
result must have the description that it came from, which catches any conversion by another version of pandas.
"""

from __future__ import annotations

import collections
import datetime
import zoneinfo
from collections.abc import Callable
from importlib import import_module
from typing import Any

from ._data import NotData

np: Any = import_module("numpy")
pd: Any = import_module("pandas")

_ATOMS = {type(None), bool, int, float, str, bytes, datetime.date, np.ndarray}
_MASKED = (pd.arrays.BooleanArray, pd.arrays.IntegerArray, pd.arrays.FloatingArray)
_TIME_INDEXES = (pd.DatetimeIndex, pd.TimedeltaIndex)


def describe(result: object) -> object:
    """Unsupported objects, including all subclasses, stay as they are. A cycle raises `RecursionError`."""
    # Each entry keeps its object alive, because the id of a temporary one would be reused.
    seen: dict[int, tuple[object, object]] = {}

    def visit(value: Any) -> object:
        if type(value) in _ATOMS:
            return value
        if id(value) not in seen:
            is_flat = type(value) is list and _ATOMS.issuperset(map(type, value))
            parts = None if is_flat else _split(value)
            seen[id(value)] = value, tuple(map(visit, parts)) if parts else value
        return seen[id(value)][1]

    return visit(result)


def rebuild(description: object) -> Any:
    """Accepts plain data from anybody. Raises `NotData` unless the result is exactly what was described."""
    built: dict[int, object] = {}

    def visit(node: Any) -> object:
        if type(node) is not tuple:
            return node
        if id(node) not in built:
            built[id(node)] = _BUILDERS[node[0]](*map(visit, node[1:]))
        return built[id(node)]

    refusal = NotData(f"an object that pandas {pd.__version__} cannot rebuild exactly")
    try:
        result = visit(description)
        if _are_identical(describe(result), description):
            return result
    except Exception as error:
        raise refusal from error
    raise refusal


def _are_identical(one: Any, other: Any) -> bool:
    """Unlike `==`, it tells 1 from 1.0, and NaN equals itself."""
    if one is other or type(one) is not type(other):
        return one is other
    if type(one) is np.ndarray:
        return (one.dtype, one.shape, one.tobytes()) == (other.dtype, other.shape, other.tobytes())
    if type(one) in (list, tuple):
        return len(one) == len(other) and all(map(_are_identical, one, other))
    return bool(one == other) or repr(one) == repr(other)


def _split(value: Any) -> tuple[Any, ...] | None:
    """The name of a value's builder and its arguments, or `None` if it has no builder."""
    kind = type(value)
    name = kind.__name__
    if kind in (list, tuple):
        return name, *value
    if kind is dict or kind is collections.OrderedDict and not vars(value):
        return name, list(value), list(value.values())
    if kind is collections.deque:
        return name, list(value), value.maxlen
    if value is pd.NA or value is pd.NaT:
        return (name,)
    if kind is pd.Timestamp:
        return name, value.to_datetime64(), value.tz, value.fold
    if kind is pd.Timedelta:
        return name, value.to_timedelta64()
    if kind is pd.Period:
        return name, value.ordinal, value.freqstr
    if kind is pd.Interval:
        return name, value.left, value.right, value.closed
    if kind in (pd.DataFrame, pd.Series):
        return _split_table(value)
    if isinstance(value, pd.Index):
        return _split_index(value)
    if isinstance(value, datetime.tzinfo):
        return _split_zone(value)
    if isinstance(value, pd.offsets.BaseOffset):
        # The name of a frequency omits its holidays and business hours.
        return ("offset", value.freqstr) if _BUILDERS["offset"](value.freqstr) == value else None
    is_array = isinstance(value, pd.api.extensions.ExtensionArray) and _library_of(kind) == "pandas"
    return _split_array(value) if is_array else None


def _library_of(kind: type) -> str:
    return kind.__module__.partition(".")[0]


def _split_table(table: Any) -> tuple[Any, ...] | None:
    # A pickle would keep the attributes that a program has registered here.
    if set(getattr(table, "_metadata", ())) - {"name", "_name"}:
        return None
    common = table.index, table.attrs, table.flags.allows_duplicate_labels
    if table.ndim == 1:
        return "Series", _values_of(table), table.name, *common
    dtypes = list(table.dtypes)
    is_matrix = dtypes and all(isinstance(it, np.dtype) and it.kind in "biufc" and it == dtypes[0] for it in dtypes)
    data = table.to_numpy() if is_matrix else tuple(_values_of(column) for _, column in table.items())
    return "DataFrame", data, table.columns, *common


def _split_index(index: Any) -> tuple[Any, ...] | None:
    kind = type(index)
    if kind is pd.RangeIndex:
        return "RangeIndex", index.start, index.stop, index.step, index.name
    if kind is pd.MultiIndex:
        return "MultiIndex", tuple(index.levels), tuple(index.codes), index.sortorder, tuple(index.names)
    if kind in (pd.Index, pd.CategoricalIndex, pd.IntervalIndex, pd.PeriodIndex, *_TIME_INDEXES):
        return "Index", _values_of(index), index.name, index.freq if kind in _TIME_INDEXES else None
    return None


def _split_zone(zone: Any) -> tuple[Any, ...] | None:
    kind = type(zone)
    if kind is datetime.timezone:
        return "timezone", *zone.__getinitargs__()
    if kind is zoneinfo.ZoneInfo and zone.key:
        return "ZoneInfo", zone.key
    if _library_of(kind) == "pytz" and zone.zone:
        return "pytz", zone.zone
    return None


def _split_array(array: Any) -> tuple[Any, ...] | None:
    kind = type(array)
    dtype = array.dtype
    if kind in _MASKED:
        return kind.__name__, array.to_numpy(dtype.numpy_dtype, na_value=dtype.type(0)), array.isna()
    if type(dtype) is pd.StringDtype:
        return "strings", array.to_numpy(object, na_value=None).tolist(), dtype.storage, dtype.na_value is pd.NA
    if kind is pd.Categorical:
        return "Categorical", array.codes, array.categories, array.ordered
    if type(dtype) is pd.DatetimeTZDtype:
        return "times", array.tz_convert(None).to_numpy(), dtype.tz
    if kind is pd.arrays.PeriodArray:
        return "periods", array.view("i8"), dtype.name
    if kind is pd.arrays.IntervalArray:
        return "intervals", array.left, array.right, array.closed
    if kind is pd.arrays.SparseArray:
        return "sparse", array.sp_values, array.sp_index.indices, len(array), array.fill_value, array.kind
    if type(dtype) is pd.ArrowDtype:
        pa = import_module("pyarrow")
        values = pa.array(array)
        zone = getattr(values.type, "tz", None)
        alias = str(pa.timestamp(values.type.unit) if zone else values.type)
        return "arrow", values.cast(_arrow_storage(values.type)).to_pylist(), alias, zone
    return None


def _values_of(column: Any) -> object:
    """The array of a series or an index. Objects become a list."""
    if not isinstance(column.dtype, np.dtype):
        return column.array
    return column.to_numpy().tolist() if column.dtype.kind == "O" else column.to_numpy()


def _typed(values: Any) -> dict[str, Any]:
    """Constructor arguments for a result of `_values_of`. With them, pandas infers no type and shares no memory."""
    array = np.fromiter(values, object, len(values)) if type(values) is list else values
    return {"data": array, "dtype": array.dtype, "copy": True}


def _labelled(table: Any, index: Any, attrs: Any, allows_duplicates: bool) -> Any:
    table.index = index
    table.attrs = attrs
    table.flags.allows_duplicate_labels = allows_duplicates
    return table


def _frame(data: Any, columns: Any, index: Any, *metadata: Any) -> Any:
    if type(data) is np.ndarray:
        # The memory layout decides how sums are rounded.
        frame = pd.DataFrame(data.copy("K"), copy=False)
    else:
        series = {position: pd.Series(**_typed(values)) for position, values in enumerate(data)}
        frame = pd.DataFrame(series, pd.RangeIndex(len(index)))
    frame.columns = columns
    return _labelled(frame, index, *metadata)


def _index(values: Any, name: object, freq: object) -> Any:
    index = pd.Index(**_typed(values), name=name, tupleize_cols=False)
    return index if freq is None else type(index)(index, freq=freq)


def _in_zone(times: Any, zone: object) -> Any:
    # Given a string, pandas would open any file that it names.
    return times.tz_localize("UTC").tz_convert(zone) if isinstance(zone, datetime.tzinfo) else times


def _strings(values: list[str | None], storage: str, uses_na: bool) -> Any:
    return pd.array(values, pd.StringDtype(storage) if uses_na else pd.StringDtype(storage, np.nan))


def _sparse(values: Any, positions: Any, length: int, fill: object, kind: str) -> Any:
    is_stored = np.zeros(length, bool)
    is_stored[positions] = True
    # Since pandas 3.1, the constructor warns about a sparse index.
    if build := getattr(pd.arrays.SparseArray, "from_indices", None):
        return build(values, indices=np.flatnonzero(is_stored), length=length, fill_value=fill, kind=kind)
    return pd.arrays.SparseArray(values, pd.arrays.SparseArray(is_stored, kind=kind).sp_index, fill)


def _arrow_storage(kind: Any) -> Any:
    """Times travel as integers, because Python's own types lack nanoseconds."""
    pa = import_module("pyarrow")
    return pa.type_for_alias(f"int{kind.bit_width}") if pa.types.is_temporal(kind) else kind


def _arrow(values: list[object], alias: str, zone: str | None) -> Any:
    pa = import_module("pyarrow")
    kind = pa.type_for_alias(alias)
    if zone:
        kind = pa.timestamp(kind.unit, zoneinfo.ZoneInfo(zone).key)
    return pd.arrays.ArrowExtensionArray(pa.array(values, _arrow_storage(kind)).cast(kind))


# An argument that a builder ignores is there for the comparison in `rebuild`.
_BUILDERS: dict[str, Callable[..., Any]] = {
    "list": lambda *items: list(items),
    "tuple": lambda *items: items,
    "dict": lambda keys, values: dict(zip(keys, values)),
    "OrderedDict": lambda keys, values: collections.OrderedDict(zip(keys, values)),
    "deque": collections.deque,
    "NAType": lambda: pd.NA,
    "NaTType": lambda: pd.NaT,
    "Timestamp": lambda time, zone, _fold: _in_zone(pd.Timestamp(np.datetime64(time)), zone),
    "Timedelta": lambda time: pd.Timedelta(time),
    "Period": lambda ordinal, freq: pd.Period(ordinal=ordinal, freq=freq),
    "Interval": pd.Interval,
    "offset": pd.tseries.frequencies.to_offset,
    "timezone": datetime.timezone,
    "ZoneInfo": zoneinfo.ZoneInfo,
    "pytz": lambda name: import_module("pytz").timezone(name),
    "DataFrame": _frame,
    "Series": lambda values, name, *common: _labelled(pd.Series(**_typed(values), name=name), *common),
    "Index": _index,
    "RangeIndex": lambda start, stop, step, name: pd.RangeIndex(start, stop, step, name=name),
    "MultiIndex": lambda levels, codes, order, names: pd.MultiIndex(levels, codes, order, names, verify_integrity=True),
    **{kind.__name__: kind for kind in _MASKED},
    "strings": _strings,
    "Categorical": lambda codes, categories, ordered: pd.Categorical.from_codes(codes, categories, ordered),
    "times": lambda times, zone: _in_zone(pd.DatetimeIndex(times), zone).array,
    "periods": lambda ordinals, name: pd.arrays.PeriodArray(ordinals, dtype=pd.PeriodDtype(name)),
    "intervals": lambda left, right, closed: pd.arrays.IntervalArray.from_arrays(left, right, closed),
    "sparse": _sparse,
    "arrow": _arrow,
}
