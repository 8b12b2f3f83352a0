"""With `update=True`, a call runs again only for those of its declared files that it has used."""

import glob
import os
import sqlite3
import subprocess
import time
import uuid
from pathlib import Path

import mutirao
import pytest
from mutirao._cache import _inputs
from mutirao._cache._journal import Access
from mutirao._worker._observer import Use
from nodes import until

pytestmark = pytest.mark.usefixtures("cluster")


def calls():
    def read_hdf5(path):
        import h5py

        with h5py.File(path) as file:
            return int(file["x"][()])

    return {
        "read": (lambda: Path("data/a.txt").read_text(),),
        "linked": (lambda: Path("data/latest").read_text(),),
        "optional": (lambda: os.path.exists("data/optional.txt"),),
        "listed": (lambda: sorted(os.listdir("data/parts")),),
        "globbed": (lambda: sorted(glob.glob("data/*.log")),),
        "compiled": (read_hdf5, "data/1.h5"),
        "command": (lambda: subprocess.getoutput("sh data/show.sh"),),
    }


def hdf5(path, value):
    with pytest.importorskip("h5py").File(path, "w") as file:
        file["x"] = value


def tokens(options, chosen):
    def run(function, *args):
        return function(*args), os.urandom(8)

    # As functions of this module, they would make the calls import it.
    for function in (run, *(call[0] for call in chosen.values())):
        function.__module__ = "__main__"
    with mutirao.Executor(**options) as pool:
        futures = {name: pool.submit(run, *call) for name, call in chosen.items()}
        return {name: future.result() for name, future in futures.items()}


@pytest.fixture
def options(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data/parts").mkdir(parents=True)
    for name in ("a.txt", "b.txt", "c.txt", "parts/1", "1.log"):
        Path("data", name).write_text("old")
    Path("data/show.sh").write_text("cat data/c.txt")
    Path("data/latest").symlink_to("b.txt")
    return {"batch": uuid.uuid4().hex, "update": True, "max_tasks_per_child": 1}


@pytest.mark.parametrize("kind", ["input", "dataset"])
def test_each_change_repeats_the_calls_that_it_concerns(options, kind):
    hdf5("data/1.h5", 1)
    options[kind] = "data"
    before = tokens(options, calls())
    for change, concerned in [
        (lambda: Path("data/a.txt").write_text("new"), "read"),
        (lambda: Path("data/b.txt").write_text("new"), "linked"),
        (lambda: Path("data/c.txt").write_text("new"), "command"),
        (lambda: hdf5("data/1.h5", 2), "compiled"),
        (lambda: hdf5("data/2.h5", 2), "globbed"),
        (lambda: Path("data/optional.txt").touch(), "optional globbed"),
        (lambda: (Path("data/parts/1").unlink(), Path("data/2.log").touch()), "listed globbed"),
        (lambda: Path("data/a.txt").touch(), ""),
    ]:
        change()
        after = tokens(options, calls())
        assert {name for name in after if after[name] != before[name]} == set(concerned.split())
        before = after
    assert [before[name][0] for name in ("read", "command", "compiled", "optional")] == ["new", "new", 2, True]


def test_what_a_process_has_read_counts_for_its_later_calls(options):
    options.update(input="data", max_tasks_per_child=None, max_workers=1)
    chosen = {name: (lambda path: Path(path).read_text(), f"data/{name}.txt") for name in "abc"}
    before = tokens(options, chosen)
    Path("data/b.txt").write_text("new")
    after = tokens(options, chosen)
    assert after["a"] == before["a"] and after["b"][0] == "new"


def test_an_unfinished_call_is_not_taken_over_with_other_inputs(options, tmp_path_factory):
    gate = tmp_path_factory.mktemp("gate") / "open"

    def work(gate):
        while not os.path.exists(gate):
            time.sleep(0.02)
        return os.environ["JOB_ID"]

    options.update(input="data")
    with mutirao.Executor(**options) as pool:
        first = pool.submit(work, str(gate))
        until("it runs", first.running)
        key = first.key
        pool._calls.give_up([first])
    keys = []
    for text in "old", "new":
        Path("data/a.txt").write_text(text)
        with mutirao.Executor(**options) as pool:
            keys.append((call := pool.submit(work, str(gate))).key)
            pool._calls.give_up([call])
    gate.touch()
    assert keys[0] == key != keys[1]


def test_a_process_without_a_journal_names_directories_instead_of_many_files():
    before = {f"images/{number}": "f1" for number in range(5000)}
    uses = [Use(f"/job/{name}", "1 1 1", "1 1 1", is_read=True) for name in before]
    found = _inputs.Uses().of_call(uses, "/job", has_journal=False)
    assert len(found) < 200 and Access("input", "images", "each") in found
    for now, is_affected in ({**before, "images/new": "f1"}, False), ({**before, "images/4999": "f2"}, True):
        assert any(name for use in found for name in _inputs.Changes(before, now).affecting(use)) is is_affected


def test_a_lazy_dataset_and_a_database_with_a_log_repeat_nothing(options):
    xarray = pytest.importorskip("xarray")
    xarray.Dataset({"x": ("t", [1.0, 2.0])}).to_netcdf("a.nc", engine="scipy")
    database = sqlite3.connect("a.db")
    database.executescript("pragma journal_mode=wal; create table t(x); insert into t values (1)")
    database.close()

    def query():
        return sqlite3.connect("a.db").execute("select sum(x) from t").fetchone()[0]

    def run():
        with xarray.open_dataset("a.nc", engine="scipy") as dataset:
            return tokens(options, {"lazy": (lambda data: float(data.x.sum()), dataset), "query": (query,)})

    first = run()
    assert run() == run() == first
    with sqlite3.connect("a.db") as database:
        database.execute("insert into t values (2)")
    assert run()["query"][0] == 3
