"""`update=True`: a program goes on where it stopped, and never gets the result of something else."""

import contextlib
import fcntl
import os
import signal
import subprocess
import sys
import time
import uuid
from pathlib import Path

import joblib
import mutirao
import numpy as np
import pytest
from conftest import default_port_is_taken
from mutirao._cache._identity import digest_of
from mutirao._cluster._supervisor import is_locked
from nodes import until
from sklearn.dummy import DummyClassifier
from sklearn.model_selection import GridSearchCV


@pytest.fixture
def options(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return {"batch": uuid.uuid4().hex, "update": True}


WAITING = """
import fcntl, mutirao, pathlib
def work(number, padding):
    with open("begun", "a") as file:
        file.write(str(number))
    if number:
        fcntl.flock(open("gate"), fcntl.LOCK_SH)
    return bytes([number]) + padding
with mutirao.Executor(3, batch="waiting", update=True) as pool:
    results = pool.map(work, [0, 1, 1], [bytes(1 << 16)] * 3)
    pathlib.Path("submitted").touch()
    print([result[0] for result in results])
"""


@pytest.mark.parametrize(("is_private", "ending"), [(False, signal.SIGINT), (True, signal.SIGKILL)])
def test_calls_outlive_their_program_and_run_once(cluster, options, monkeypatch, tmp_path, is_private, ending):
    if is_private:
        if default_port_is_taken():
            pytest.skip("a master listens at the usual address")
        monkeypatch.delenv("NODE_TO")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    command = [sys.executable, "-c", f"import signal; signal.signal(2, signal.default_int_handler){WAITING}"]
    Path("begun").touch()
    with open("gate", "w") as gate:
        fcntl.flock(gate, fcntl.LOCK_EX)
        first = subprocess.Popen(command)
        until("all have begun", lambda: len(Path("begun").read_text()) == 3 and Path("submitted").exists())
        first.send_signal(ending)
        first.wait()
        Path("submitted").unlink()
        second = subprocess.Popen(command, stdout=subprocess.PIPE)
        until("the second run waits", Path("submitted").exists)
    assert second.communicate()[0] == b"[0, 1, 1]\n"
    until("no private cluster runs", lambda: not any(map(is_locked, tmp_path.glob("mutirao/batches/*/keeper"))))
    assert subprocess.check_output(command) == b"[0, 1, 1]\n"
    assert sorted(Path("begun").read_text()) == ["0", "1", "1"]


STUDY = """
import abc, dataclasses, enum, importlib, os, typing, helper
from mutirao._cache._identity import Identities
from mutirao._code._kit import Kit
from mutirao._code._setup import Setup
class Colour(enum.Enum):
    RED = 11
@dataclasses.dataclass(frozen=True)
class Point(abc.ABC, typing.Generic[typing.TypeVar("T")]):
    name: str = "12"
    tags: frozenset = frozenset("abcdef")
    @property
    def size(self): return 13
RATE = 14
def make(factor):
    return lambda word: (word in {"a", "b", "c"}, RATE, factor, helper, Colour, os.getenv("SEED"))
os.environ.update(SEED="15", PYTHONHASHSEED="")
kit = Kit([])
identities = Identities(kit, Setup(kit, None, None), None, True)
print(identities.of((make(16), {Point(name) for name in "abcdef"}))[0])
print(identities.of(lambda name: importlib.import_module(name))[0])
"""


def test_an_identity_changes_with_all_that_a_call_reaches_and_with_nothing_else(options):
    def identities(script=STUDY, seed="1"):
        Path("the-script.py").write_text(script)
        variables = {**os.environ, "PYTHONHASHSEED": seed}
        return subprocess.check_output([sys.executable, "-B", "the-script.py"], env=variables).split()

    Path("helper.py").write_text("def run(): import deep")
    Path("deep.py").touch()
    first = identities()
    assert identities(f"\n\nimport os.path, xml.dom{STUDY}plot = 1", seed="2") == first
    for number in range(11, 17):
        assert identities(STUDY.replace(str(number), "0"))[0] != first[0]
    Path("plugin.py").touch()
    assert [now == before for now, before in zip(identities(), first)] == [True, False]
    Path("deep.py").write_text("A = 1")
    assert identities()[0] != first[0]


def test_values_that_a_call_can_tell_apart_have_different_digests(tmp_path):
    values = [1, 1.0, True, "1", b"1", {1}, frozenset({1}), [[], []], [[]] * 2, np.zeros(2), np.zeros(2, int)]
    assert len(set(map(digest_of, values))) == len(values)
    array = np.memmap(tmp_path / "array", mode="w+", shape=2)
    before = digest_of(array)
    array[0] = 1
    assert digest_of(array) != before


def test_only_new_failed_and_dropped_calls_run_again(cluster, options, program):
    def draw(number, _):
        os.path.exists("rows") and Path("rows").read_text()
        return os.urandom(8) if number else {}[os.urandom(8)]

    def run(numbers=(1,), shared="a", **more):
        with mutirao.Executor(**options, **more) as pool:
            calls = [pool.submit(draw, number, pool.share(shared)) for number in numbers]
        return [str(call.exception() or call.result()) for call in calls]

    first = run([1, 1, 0])
    second = run([2, 1, 1, 1, 0], timeout=3600)
    assert second[1:3] == first[:2] and len({*first, *second}) == 6
    assert first[:1] not in (run(shared="b"), run(env={"A": "b"}), run(initializer=int))
    Path("rows").write_text("a")
    with_input = run(input=["rows"])
    assert run(input=["rows"]) == with_input
    Path("rows").write_text("b")
    assert run(input=["rows"]) != with_input
    subprocess.run([program, "batch", "rm", options["batch"]], check=True)
    assert run() != first[:1]


def test_calls_that_nobody_wants_any_more_give_way(cluster, options):
    with pytest.raises(KeyboardInterrupt), mutirao.Executor(slots=8, **options) as pool:
        calls = [pool.submit(time.sleep, 3600) for _ in range(3)]
        until("all slots are taken", calls[0].running)
        raise KeyboardInterrupt
    with mutirao.Executor(**options) as pool:
        assert pool.submit(abs, -1).result() == 1


def test_a_wider_grid_search_keeps_the_earlier_fits(cluster, options):
    def scores(seeds):
        search = GridSearchCV(DummyClassifier(), {"random_state": seeds}, scoring=lambda *_: time.time(), cv=2)
        with joblib.parallel_config(backend="mutirao", max_workers=1, **options):
            return list(search.fit(np.eye(4), [0, 1, 0, 1]).cv_results_["mean_test_score"])

    assert scores([1, 2]) == scores([0, 1, 2])[1:]


def test_a_private_cluster_keeps_no_delivered_result():
    if default_port_is_taken():
        pytest.skip("a master listens at the usual address")
    with mutirao.Executor() as pool:
        result = pool.submit(os.urandom, 1 << 20).result()
        places = (pool._calls.directory, pool._calls.bridge.local._directory)
        for path in (Path(top, name) for place in places for top, _, names in os.walk(place) for name in names):
            with contextlib.suppress(OSError):
                assert not path.is_file() or result[:64] not in path.read_bytes()


@pytest.mark.usefixtures("cluster")
def test_a_call_runs_again_if_a_file_that_it_has_used_has_changed(options):
    def run(function, *arguments):
        with mutirao.Executor(1, **options) as pool:
            return list(pool.map(lambda argument: (function(argument), uuid.uuid4()), arguments))

    def cached(stem):
        if not hasattr(sys, "cached"):
            sys.cached = Path(f"{stem}.txt").read_text()
        return sys.cached

    def run_all():
        return [
            *run(lambda path: subprocess.check_output(["cat", path], text=True), str(b), a),
            *run(cached, "in/a", "in/a"),
            *run(lambda name: len(os.listdir(name)), "in"),
            *run(lambda name: Path(name).write_text("made"), out),
        ]

    a, b, out = (Path(f"{stem}.txt") for stem in ("in/a", "in/b", "out"))
    Path("in").mkdir()
    a.write_text("a")
    b.write_text("b")
    first = run_all()
    assert run_all() == first
    a.write_text("edited")
    out.rename("in" / out)
    last = run_all()
    assert [value for value, _ in last] == ["b", "edited", "edited", "edited", 3, 4]
    assert out.exists()
