"""pandas objects from a sender who is not trusted."""

import datetime
import decimal
import importlib.util
import pickle
from typing import Any

import numpy as np
import pandas as pd
import pytest
from mutirao._pickling import _data, _dataframes

DAYS = pd.date_range("2026-10-24", periods=3, name="day")
NUMBERS = ["f4", "c16", "O", "Int8", "UInt64", "Float64", "boolean", "category", "Sparse[float]", "m8[ms]", "M8[s]"]
TEXTS = ["O", "str", "string", pd.CategoricalDtype(["z", "é", ""], ordered=True)]
if importlib.util.find_spec("pyarrow"):
    NUMBERS += ["int32[pyarrow]", "double[pyarrow]", "time64[ns][pyarrow]", "timestamp[ns, tz=UTC][pyarrow]"]
    TEXTS += ["string[pyarrow]", "large_string[pyarrow]"]
INDEXES = [
    *(pd.Index(pd.Series([1, None, 0], dtype=dtype), dtype=dtype) for dtype in NUMBERS),
    *(pd.Index(["é", None, ""], dtype=dtype) for dtype in TEXTS),
    *(DAYS.tz_localize(zone) for zone in (None, "UTC", "Europe/Lisbon", "-03:00")),
    pd.RangeIndex(9, 0, -3, name=("a", 1)),
    pd.Index([pd.NA, pd.NaT, decimal.Decimal("1.0")]),
    pd.Index([DAYS[0] - DAYS[1], pd.Period("2026Q1"), pd.Interval(0, 1)]),
    DAYS.tz_localize("Europe/Lisbon").astype(object),
    DAYS.to_period("M"),
    pd.CategoricalIndex(pd.cut([1, 5, 9], 2)),
    pd.MultiIndex.from_product([["a", None], DAYS], names=["key", None])[1:4],
]


def sent(value: object) -> Any:
    pickled, is_described = _data.dump_as_guest(value)
    assert is_described
    return _dataframes.rebuild(_data.load_data(pickled))


@pytest.mark.parametrize("index", INDEXES, ids=lambda index: str(index.dtype))
def test_each_type_survives_as_values_and_as_labels(index: Any) -> None:
    series = pd.Series(index.to_flat_index(), index, index.dtype, name=DAYS[0])
    pd.testing.assert_series_equal(sent(series), series, check_index_type=True)
    mixed = series.to_frame("a").assign(b=1)[["a", "b", "a"]]
    for frame in (mixed, mixed.iloc[:0], mixed.iloc[:, :0], pd.DataFrame(np.eye(3), columns=index)):
        pd.testing.assert_frame_equal(sent(frame), frame, check_index_type=True, check_column_type=True)


def test_nesting_sharing_and_metadata_survive() -> None:
    frame = pd.DataFrame({"a": [[1], pd.Series([2])], "b": 0}).set_flags(allows_duplicate_labels=False)
    frame.attrs = {"since": DAYS[0], "shape": ("Series", 1)}
    first, (second,) = sent({DAYS[0]: [frame, (frame,)]})[DAYS[0]]
    assert first is second and first.attrs == frame.attrs and first.flags == frame.flags
    assert first.iat[0, 0] == [1] and first.iat[1, 0].equals(pd.Series([2]))
    first.iat[0, 1] = 7


class Table(pd.DataFrame):
    pass


def test_what_would_not_survive_stays_an_ordinary_pickle() -> None:
    cycle: list[object] = [pd.Series([1])]
    cycle.append(cycle)
    holidays = pd.Series(1, pd.bdate_range("2026-01-05", periods=2, freq="C", holidays=["2026-12-25"]))
    folded = pd.Timestamp(datetime.datetime(2026, 1, 1), fold=1)
    for value in (Table({"a": [1]}), pd.Series([len]), [DAYS, len], cycle, holidays, folded):
        pickled, is_described = _data.dump_as_guest(value)
        assert not is_described and repr(pickle.loads(pickled)) == repr(value)
        with pytest.raises(_data.NotData):
            _data.load_data(pickled)


def test_an_inconsistent_description_is_refused() -> None:
    one = ("RangeIndex", 0, 1, 1, None)
    for description in (
        ("read_pickle", "file"),
        ("Categorical", np.array([5], "i1"), one, False),
        ("MultiIndex", ("tuple", one), ("tuple", np.array([5], "i1")), None, ("tuple", None)),
        ("DataFrame", ("tuple", np.zeros(2)), one, one, ("dict", [], []), True),
        ("times", DAYS.to_numpy(), "dateutil/UTC"),
    ):
        with pytest.raises(_data.NotData):
            _dataframes.rebuild(description)
