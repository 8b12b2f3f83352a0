"""What is loaded from a sender who is not trusted."""

import base64
import collections
import datetime
import decimal
import fractions
import os
import pickle
import subprocess
import traceback
import urllib.error

import numpy as np
import pytest
from mutirao import RemoteError, UntrustedResultError
from mutirao._cluster import _results
from mutirao._pickling import _answers, _data
from mutirao._worker import _runner

PLAIN = [
    [None, True, 1 << 80, 0.5, 1j, "ç", b"\0", bytearray(b"a"), (1,), {2}, frozenset([3]), {"a": range(1, 9, 2)}],
    datetime.datetime(2026, 1, 2, 3, 4, 5, 6, datetime.timezone(datetime.timedelta(hours=-3), "BRT")),
    [datetime.date(2026, 1, 2), datetime.time(3, 4), datetime.timedelta(-1, 2, 3)],
    [decimal.Decimal("0.10"), fractions.Fraction(1, 3)],
    [collections.Counter("aab"), collections.OrderedDict(b=1, a=2), collections.deque([1, 2], 5)],
    [np.float32(1.5), np.int64(3), np.bool_(True), np.str_("a"), np.str_(""), np.datetime64("2026-01-02")],
    np.arange(6.0).reshape(2, 3),
    np.asfortranarray(np.arange(6).reshape(2, 3)),
    np.arange(10, dtype=">i2")[::3],
    np.array(2.5),
    np.zeros((0, 3)),
    np.array(["a", "bc"]),
    np.array([1, 2], "timedelta64[s]"),
    np.array([(1, 2.5)], [("a", "i4"), ("b", "f8")]),
]


@pytest.mark.parametrize("value", PLAIN, ids=repr)
def test_data_arrives_unchanged(value):
    for load in (_data.load_data, _data.load):
        assert repr(load(_data.dump(value))) == repr(value)


def test_arrays_can_be_changed_and_stay_shared():
    array = np.frombuffer(bytes(16))
    first, second = _data.load_data(_data.dump([array, array]))
    first[0] = 1
    assert second[0] == 1


class Calls:
    def __init__(self, *reduced):
        self.reduced = reduced

    def __reduce__(self):
        return self.reduced


@pytest.mark.parametrize(
    "value",
    [
        len,
        int,
        _data.build,
        [{"deep": (_data.build,)}],
        np.array([1, "a"], object),
        np.dtype("f8"),
        collections.defaultdict(list),
        ValueError("a"),
        Calls(os.getpid, ()),
        Calls(_data.build, ("array", "|O", (1,), "C", bytes(8))),
        Calls(_data.build, ("array", [("a", "|O")], (1,), "C", bytes(8))),
        Calls(_data.build, ("array", "<f8", (1,), "C", None)),
    ],
    ids=lambda value: type(value).__name__,
)
def test_anything_else_is_refused(value):
    with pytest.raises(_data.NotData):
        _data.load_data(pickle.dumps(value))


def test_an_array_cannot_reach_beyond_its_bytes():
    with pytest.raises(TypeError, match="too small"):
        _data.load_data(pickle.dumps(Calls(_data.build, ("array", "<f8", (9,), "C", bytes(8)))))


def test_an_envelope_keeps_its_parts_apart_and_an_answer_of_0_4_0_has_no_record():
    answer = _answers.Answer(_data.dump(b"MUT\x01"), True, versions=b"{}", reads=b"[1]")
    assert _answers.unpack(b"".join(_answers.pack(answer))) == answer
    stored = _answers.unpack(pickle.dumps(7) + b"{}\2\0\0\0looks")
    assert _data.load_data(stored.pickled) == 7 and not stored.reads


def outcome(value, origin, trusted=(), status="OK"):
    job = {"ID": "key-1", "JOB_ID": "j", "STATUS": status, "RESULT": {"mutirao.origin": origin}}
    return _results.outcome_of(job, _answers.Answer(_data.dump(value)), trusted)


@pytest.mark.parametrize("origin", [None, "home", {"NEIGHBOUR": None}, {"KEY": "guessed-1", "NEIGHBOUR": "eva"}])
def test_a_result_is_not_trusted_unless_the_master_has_said_where_it_comes_from(origin):
    assert outcome([1], origin, ["eva"]) == ([1], None)
    assert isinstance(outcome(len, origin, ["eva"])[1], UntrustedResultError)


def test_a_member_of_a_circle_is_trusted_only_by_its_full_name_or_by_its_circle():
    namesake = {"KEY": "key-1", "NEIGHBOUR": "rui@physics"}
    member = {**namesake, "CIRCLE": "physics"}
    assert outcome(len, member, ["rui@physics"]) == outcome(len, member, ["@physics"]) == (len, None)
    _, refusal = outcome(len, member, ["rui", "physics", "@optics"])
    assert "trust=['rui@physics'] or trust=['@physics']" in str(refusal)
    assert isinstance(outcome(len, namesake, ["@physics"])[1], UntrustedResultError)


def test_the_pickled_exception_of_a_neighbour_is_not_loaded(tmp_path):
    trap = pickle.dumps(Calls(os.mkdir, (str(tmp_path / "made"),)))
    rui = {"KEY": "key-1", "NEIGHBOUR": "rui"}
    for name, kind in [("KeyError", KeyError), ("UnicodeDecodeError", ValueError), ("SystemExit", Exception)]:
        _, error = outcome((name, "text", "trace", trap), rui, status="NOK")
        assert isinstance(error, kind) and isinstance(error, RemoteError) and str(error) == f"{name}: text"
    assert not (tmp_path / "made").exists()


def test_the_exception_of_a_neighbour_is_caught_by_its_class_whose_constructor_does_not_run():
    made = []

    class Diverged(ArithmeticError):
        def __new__(cls, step):
            made.append(step)
            return super().__new__(cls)

    rui = {"KEY": "key-1", "NEIGHBOUR": "rui"}
    refused = urllib.error.HTTPError("url", 404, "gone", {}, None)
    failed = subprocess.CalledProcessError(1, "make")
    for raised in (Diverged(7), np.linalg.LinAlgError("a"), MemoryError("a"), failed, refused):
        _, error = outcome(_data.load(_runner._describe(raised)[1]), rui, status="NOK")
        assert isinstance(error, type(raised)) and isinstance(pickle.loads(pickle.dumps(error)), type(raised))
        assert error.text == str(raised) and error.text in traceback.format_exception(type(error), error, None)[-1]
    assert made == [7]
    assert isinstance(outcome(("unknown.Error", "", "", None, "KeyError"), rui, status="NOK")[1], KeyError)


def test_fields_of_an_array_can_be_returned_in_another_order():
    table = np.array([(1, 2.5)], [("x", "i4"), ("y", "f8")])
    assert _data.load(_data.dump(table[["y", "x"]])).tolist() == [(2.5, 1)]


def test_output_is_shown_once_also_after_a_lost_connection(capsys):
    output = _results.Output()
    for at, text in [(0, "ab"), (0, "ab"), (1, "bc"), (5, "f")]:
        output.add({"ATTEMPT": 1, "AT": at, "STREAM": "stdout", "DATA_BASE64": base64.b64encode(text.encode())})
    output.complete({"ATTEMPT": 1, "RESULT": {"STDOUT": "cdefg", "STDOUT_LEFT_OUT": 2, "STDERR": "!"}})
    assert capsys.readouterr() == ("abcdefg", "!")
