"""The files of calls, and calls on workers that lack the caller's directory."""

import logging
import os
import shutil
import sys
import time
from pathlib import Path

import joblib
import mutirao
import pytest
import test_labs
from nodes import until
from test_executor import printed_by

labs = test_labs.labs
in_labs = test_labs.pytestmark


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("data/a.csv", "genomes/b", "unsent.txt"):
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(name)


@pytest.fixture
def confined(nodes, monkeypatch):
    """A master whose only worker cannot read the project."""
    master = nodes.master("master")
    nodes.worker(master, "confined", "--slots=1", "--confine")
    monkeypatch.setenv("NODE_TO", master.address)
    return master


def check_files():
    def work(name, size):
        listed = sorted(os.listdir())
        Path(name).write_text(Path("data/a.csv").read_text() * size)
        os.remove("data/a.csv")
        os.symlink("../../..", "up")
        return listed, Path("genomes/b").read_text() * size, 1 / size

    with mutirao.Executor(input="data/a.csv", dataset=Path("genomes"), output_dir="out") as pool:
        for name, size in (("data/small", 1), ("output", 5000)):
            assert pool.submit(work, name, size).result() == (["data", "genomes"], "genomes/b" * size, 1 / size)
            assert Path("out", name).read_text() == "data/a.csv" * size
        assert isinstance(pool.submit(work, "failed", 0).exception(), ZeroDivisionError)
        Path("data/a.csv").write_text("new")
        assert pool.submit(lambda _: Path("data/a.csv").read_text(), bytes(1 << 20)).result() == "new"
        with pytest.raises(OSError, match="unsent.txt.*input="):
            pool.submit(lambda: open("unsent.txt").close()).result()
    assert sorted(os.listdir("out")) == ["data", "failed", "output"]


def test_each_call_gets_its_own_inputs_and_its_files_come_back(cluster):
    check_files()
    with joblib.parallel_config(backend="mutirao", output_dir="out"):
        joblib.Parallel(2)(joblib.delayed(Path(name).write_text)(name) for name in "ab")
    assert Path("out/b").read_text() == "b"
    with pytest.raises(FileNotFoundError, match="absent"):
        mutirao.Executor(input=["absent"])


@in_labs
def test_a_neighbour_gets_and_returns_the_same_files(labs):
    check_files()


def test_calls_that_write_one_name_lose_nothing(cluster):
    def add():
        logging.basicConfig(filename="log")
        logging.error("the file stays open")

    with mutirao.Executor(output_dir="out") as pool:
        list(pool.map(Path("same").write_text, "abc"))
        assert sorted(path.read_text() for path in Path("out").iterdir()) == list("abc")
        pool.submit(add).result()
        assert "several calls append to 'log'" in str(pool.submit(add).exception())


def test_a_call_may_do_without_a_credential_or_a_repository_but_not_without_another_file(cluster):
    def work():
        Path("made").touch()
        return [os.path.exists(name) for name in (".git", ".env")]

    Path(".git").mkdir()
    Path(".env").touch()
    with mutirao.Executor(output_dir="out") as pool:
        assert [pool.submit(work).result() for _ in "ab"] == [[False] * 2] * 2
        assert isinstance(pool.submit(lambda: work() and 1 / 0).exception(), ZeroDivisionError)
        assert "data" in str(pool.submit(lambda: work() and list(Path().glob("data/*"))).exception())
        assert "unsent.txt" in str(pool.submit(os.path.exists, "unsent.txt").exception())
        assert "genomes'" in str(pool.submit(os.system, "n=genomes; cat $n/b").exception())
    assert Path("out/made").exists()


@in_labs
def test_a_call_does_not_use_an_old_copy_of_the_project(nodes, tmp_path, tmp_path_factory, monkeypatch):
    clone = shutil.copytree(tmp_path, tmp_path_factory.mktemp("clone"), dirs_exist_ok=True)
    Path("data/a.csv").write_text("newer")
    master = nodes.master("master")
    mount = ["unshare", "-rm", "sh", "-ec", f'mount --bind {clone} {tmp_path}; exec "$@"', "sh"]
    nodes.worker(master, "far", "--slots=1", through=mount)
    monkeypatch.setenv("NODE_TO", master.address)
    for read in (Path("data/a.csv").read_text, lambda: os.popen("cat dat*/*").read()):
        with mutirao.Executor() as pool:
            assert pool.submit(Path("unsent.txt").read_text).result() == "unsent.txt"
            assert "a.csv' differs from yours" in str(pool.submit(read).exception())
    with mutirao.Executor() as pool:
        for _ in range(2):
            assert pool.submit(Path("unsent.txt").read_text).result() == "unsent.txt"
        Path("unsent.txt").write_text("edited meanwhile")
        assert "differs from yours" in str(pool.submit(Path("unsent.txt").read_text).exception())
    Path("genomes/b").rename("genomes/c")
    with mutirao.Executor() as pool:
        assert "genomes' differs" in str(pool.submit(lambda: os.popen("ls gen*").read()).exception())
    nodes.worker(master, "desk", "--slots=1")
    with mutirao.Executor() as pool:
        assert set(pool.map(lambda _: Path("data/a.csv").read_text(), range(6))) == {"newer"}


@in_labs
def test_a_call_does_not_use_another_version_of_an_outside_file(nodes, tmp_path, tmp_path_factory, monkeypatch):
    ours, theirs = (tmp_path_factory.mktemp(name) for name in ("ours", "theirs"))
    for top, text in (ours, "new"), (theirs, "old"):
        (top / "same.csv").write_text("same")
        (top / "other.csv").write_text(text)
    os.utime(theirs / "same.csv", (0, 0))
    master = nodes.master("master")
    mounts = f'mount --bind {theirs} {ours}; mount -t tmpfs none {tmp_path}; exec "$@"'
    nodes.worker(master, "far", "--slots=1", through=["unshare", "-rm", "sh", "-ec", mounts, "sh"])
    monkeypatch.setenv("NODE_TO", master.address)
    with mutirao.Executor() as pool:
        assert pool.submit((ours / "same.csv").read_text).result() == "same"
        assert str(ours) in str(pool.submit((ours / "other.csv").read_text).exception())


def test_a_call_makes_a_folder_whose_parent_only_the_caller_has(cluster):
    with mutirao.Executor(output_dir=".") as pool:
        pool.submit(Path("data/new").mkdir, parents=True).result()


@in_labs
def test_a_call_on_a_worker_without_the_directory_neither_misses_nor_leaves_a_file(nodes, tmp_path, monkeypatch):
    master = nodes.master("master")
    hide = ["unshare", "-rm", "sh", "-ec", f'mount -t tmpfs none {tmp_path}; exec "$@"', "sh"]
    nodes.worker(master, "far", "--slots=1", through=hide)
    monkeypatch.setenv("NODE_TO", master.address)
    monkeypatch.chdir("data")
    calls = [
        (lambda: __import__("ctypes").CDLL(None).access(b"a" + b".csv", 0), "could not find"),
        (lambda: os.system("echo 1 > made"), "would stay on its worker"),
        (lambda: os.system(f"d={tmp_path}; echo 1 > $d/beside"), "would stay on its worker"),
    ]
    with mutirao.Executor() as pool:
        assert pool.submit(os.system, "f=$(mktemp); echo 1 > $f; rm $f; test ! -e absent").result() == 0
        for call, words in calls:
            assert words in str(pool.submit(call).exception())
        nodes.worker(master, "desk", "--slots=1")
        assert [pool.submit(call).result() for call, _ in calls] == [0] * 3
    assert Path("made").exists() and Path("../beside").exists()


@pytest.mark.skipif(sys.platform != "linux", reason="needs the observer")
@pytest.mark.parametrize("options", [{}, {"batch": "lost", "update": True}, {"plain": True}], ids=str)
def test_a_call_whose_worker_was_lost_overwrites_again_but_never_appends_twice(nodes, options):
    def work(name, mode):
        with open(name, mode) as file:
            file.write("line\n")
        while not os.path.exists("open"):
            time.sleep(0.02)

    master = nodes.master("master")
    worker = nodes.worker(master, "worker", "--slots=2")
    with mutirao.Executor(to=master.address, **options) as pool:
        appending, overwriting = pool.submit(work, "log", "a"), pool.submit(work, "result", "w")
        until("both have written", lambda: all(Path(it).exists() and Path(it).read_text() for it in ("log", "result")))
        worker.restart()
        Path("open").touch()
        assert "an earlier attempt was interrupted" in str(appending.exception())
        assert "attempts=" in str(overwriting.exception()) if "plain" in options else overwriting.result() is None
        assert Path("log").read_text() == "line\n"
        pool.submit(work, "log", "a").result()


def test_a_call_that_changes_a_dataset_fails(cluster, tmp_path):
    with mutirao.Executor(dataset=[tmp_path / "genomes"]) as pool, pytest.raises(mutirao.JobError, match="changed"):
        pool.submit(Path("genomes/b").write_text, "other").result()


LOOKS = """
    import glob, importlib, os, pathlib, sqlite3, mutirao, beside
    def quietly(look):
        try:
            return bool(look())
        except Exception:
            return False
    absolute = os.path.abspath("unsent.txt")
    looks = [
        lambda: glob.glob("*.txt"),
        lambda: list(pathlib.Path("data").iterdir()),
        lambda: open("unsent.txt").read(),
        lambda: sqlite3.connect("unsent.txt") and os.path.getsize("unsent.txt"),
        lambda: os.stat(absolute),
        lambda: os.popen("cat data/a.csv | wc -c").read(),
        lambda: pathlib.Path("data/a.csv").resolve() and os.popen("d=data; cat $d/$(echo a).csv").read(),
        lambda: sqlite3.connect("genomes/b"),
        lambda: (pathlib.Path.home() / ".config" / "rate").read_text(),
        lambda: (pathlib.Path.home() / ".gitconfig").read_text(),
        lambda: importlib.import_module("".join(["plug", "in"])),
    ]
    with mutirao.Executor() as pool:
        for look in looks:
            print(pool.submit(quietly, look).exception())
        # Only the first of these imports the module.
        for call in [pool.submit(lambda: beside.HAS_DATA) for _ in range(2)]:
            print(call.exception())
        print(pool.submit(lambda: os.path.exists("absent") or pathlib.Path("left.bin").write_text("a")).exception())
"""


@in_labs
def test_a_call_that_misses_a_file_of_the_caller_has_no_result_without_a_home(confined, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    Path(".config").mkdir()
    Path(".config/rate").touch()
    Path(".gitconfig").touch()
    Path("plugin.py").touch()
    Path("beside.py").write_text("import pathlib\nHAS_DATA = pathlib.Path(__file__).with_name('data').exists()")
    errors = printed_by(tmp_path, LOOKS)[0].splitlines()
    assert len(errors) == 14
    for error in errors:
        assert str(tmp_path) in error and "project=True" in error, errors.index(error)
    assert "left.bin', which would stay on its worker" in errors[-1]


@in_labs
def test_home_is_the_own_worker_that_has_the_directory(confined, nodes):
    nodes.worker(confined, "desk", "--slots=1", "--has=desk")
    with mutirao.Executor(needs="desk") as other, mutirao.Executor() as pool:
        in_the_way = other.submit(time.sleep, 3600)
        try:
            until("the slot at home is taken", in_the_way.running)
            call = pool.submit(os.path.exists, "data")
            until("the other worker has refused the call", lambda: "does not see" in confined.log())
        finally:
            in_the_way.cancel()
        assert call.result() is True


def test_a_kept_result_brings_its_files_until_an_input_changes(cluster):
    def work():
        Path("made").write_text(Path("genomes/b").read_text() * 5000)
        return os.environ["JOB_ID"]

    def run():
        with mutirao.Executor(batch="with-files", update=True, input=".", dataset="genomes", output_dir="out") as pool:
            job = pool.submit(work).result()
        Path("out/made").unlink()
        return job

    first = run()
    assert run() == first
    Path("genomes/b").write_text("other")
    assert run() != first


@pytest.mark.skipif(os.name == "nt", reason="Windows has no umask")
def test_a_call_has_the_umask_of_its_program_and_its_private_files_stay_private(cluster):
    def work():
        Path("text").touch()
        Path("key").touch(0o600)
        Path("keys").mkdir(0o700)
        return os.umask(0o027)

    before = os.umask(0o027)
    try:
        with mutirao.Executor(output_dir="out") as pool:
            assert pool.submit(work).result() == 0o027
    finally:
        os.umask(before)
    assert [Path("out", name).stat().st_mode & 0o777 for name in ("text", "key", "keys")] == [0o640, 0o600, 0o700]
