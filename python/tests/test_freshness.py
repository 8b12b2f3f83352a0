"""With `update=True`, each run gives what a fresh run gives, and an unchanged run reuses everything."""

import os
import random
import shutil
import sqlite3
import subprocess
import sys
import uuid
from contextlib import closing
from pathlib import Path

import mutirao
import pytest
from conftest import default_port_is_taken

SCRIPT = """
import logging, os, pathlib, sqlite3, subprocess, sys
def path(*parts): return os.path.join("data", ".".join(parts))
def plain(): return open(path("plain", "txt")).read()
def folder():
    from pyarrow import fs, parquet
    parts = fs.LocalFileSystem().get_file_info(fs.FileSelector(path("parts")))
    return sorted(parquet.ParquetFile(part.path).read()["v"][0].as_py() for part in parts)
def database(): return sqlite3.connect(path("table", "db")).execute("select v from t").fetchone()
def optional():
    import h5py
    try: return int(h5py.File(path("array", "h5"))["v"][()])
    except OSError: return None
def child(): return subprocess.check_output("cat data/chi*", shell=True)
def cached():
    import helper
    return helper.load()
def renamed():
    pathlib.Path("part").write_text(plain())
    os.replace("part", "out/renamed")
def redirected(): os.system("d=out; cat data/chi* > $d/redirected")
calls = [plain, folder, database, optional, child, cached, cached, renamed, redirected]
logging.basicConfig(filename="run.log", filemode="w")
if sys.argv[1] == "loky":
    from joblib.externals.loky import ProcessPoolExecutor
    pool = ProcessPoolExecutor(1)
else:
    import mutirao
    pool = mutirao.Executor(2, batch="study", update=True)
with pool:
    for future in [pool.submit(call) for call in calls]:
        logging.error("waiting")
        print(future.result())
print(sorted((file.name, file.read_text()) for file in pathlib.Path("out").iterdir()))
pathlib.Path("summary.txt").write_text("done")
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    for name in ("out", "data/parts"):
        (tmp_path / "project" / name).mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "project")


def write_table(value, path="data/table.db"):
    with closing(sqlite3.connect(path)) as database:
        database.executescript(f"drop table if exists t; create table t as select {value} as v")


@pytest.mark.parametrize("where", ["private", "lab"])
def test_each_run_equals_a_fresh_run_with_loky(where, request, tmp_path):
    h5py, arrow, parquet = map(pytest.importorskip, ["h5py", "pyarrow", "pyarrow.parquet"])
    if default_port_is_taken():
        pytest.skip("a master listens at the usual address")
    if where == "lab":
        request.getfixturevalue("machine")("home", "up")
    chance = random.Random(where + os.environ.get("MUTIRAO_SEED", "1"))

    def write_array(value):
        with h5py.File("data/array.h5", "w") as file:
            file["v"] = value

    def run(how, directory="."):
        done = subprocess.run([sys.executable, "-B", "main.py", how], cwd=directory, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return done.stdout, done.stderr + Path("run.log").read_text()

    helper = "import functools\n@functools.cache\ndef load(): return open('data/cached').read(), {}"
    edits = [
        *(Path("data", name).write_text for name in ("plain.txt", "child", "cached")),
        lambda value: parquet.write_table(arrow.table({"v": [value]}), f"data/parts/{value}.parquet"),
        lambda value: Path("helper.py").write_text(helper.format(value)),
        lambda value: Path("main.py").write_text(SCRIPT.replace("text(plain())", f"text(plain() + '{value}')")),
        write_table,
    ]
    for edit in edits:
        edit("10")
    edits += [lambda value: write_array(int(value))] * 2
    for output in (Path("out/renamed"), Path("out/redirected")):
        edits += [output.write_text, lambda _, output=output: output.unlink()]
    run("mutirao")
    for value, edit in enumerate(chance.sample(edits, int(os.environ.get("MUTIRAO_EDITS", 5))), 11):
        edit(str(value))
        fresh = shutil.copytree(".", tmp_path / str(value))
        assert run("mutirao")[0] == run("loky", fresh)[0], f"after edit {edits.index(edit)}"
        assert "reused 9 of 9 calls" in run("mutirao")[1], f"after edit {edits.index(edit)}"


@pytest.fixture
def run(cluster):
    """Evaluates an expression in a call. Returns its value, and a number that differs whenever it really runs."""
    batch = uuid.uuid4().hex

    def run(expression, **options):
        names = {name: __import__(name) for name in ("io", "os") if f"{name}." in expression}
        function = eval(f"lambda: ({expression}, uuid.uuid4())", {"uuid": uuid, **names})
        with mutirao.Executor(1, batch=batch, update=True, **options) as pool:
            return pool.submit(function).result()

    return run


def shell(command):
    subprocess.run(command, shell=True, check=True)


@pytest.mark.parametrize(
    ("expression", "edit"),
    [
        ("io.FileIO(os.pardir + '/outside').read()", "echo 2 > ../outside"),
        ("os.popen('cat li*').read()", "echo 2 > ../outside"),
        ("os.popen('cat li*').read()", "ln -sf data/a link"),
        ("os.popen('cat data/?').read()", "echo 3 > b; touch -r data/a b; cp -p b data/a; rm b"),
        ("os.popen('n=fl; test -e ${n}ag && echo set').read()", "touch flag"),
        ("os.popen('du -sb dat?').read()", "echo 22 > data/a"),
        ("os.makedirs('inbox', exist_ok=True) or os.listdir('inbox')", "touch inbox/a"),
        ("[entry.stat().st_size for entry in os.scandir('data')]", "echo 22 > data/a"),
        (f"os.popen('{sys.executable} -c \"import module\"').read()", "echo 'print(22)' > module.py"),
    ],
)
def test_a_change_counts_however_the_call_has_used_the_file(run, expression, edit):
    shell("echo 1 > ../outside; ln -s ../outside link; ln -s . loop; echo 0 > data/a; touch notes module.py")
    shell(f"{sys.executable} -m compileall -q module.py")
    first = run(expression)
    shell("echo unrelated > notes")
    assert run(expression) == first
    shell(edit)
    assert run(expression)[0] != first[0]


def test_a_file_that_changes_after_it_was_read_counts(run):
    shell("echo 1 > data/a")
    assert [run("os.popen('cat data/?; echo 2 | tee data/? >&2').read()")[0] for _ in "ab"] == ["1\n", "2\n"]


def test_without_observation_the_whole_project_is_compared(run, tmp_path):
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.modules['mutirao._inotify'] = None")
    options = {"env": {"PYTHONPATH": str(tmp_path)}}
    shell("echo 1 > data/a; touch notes")
    first = run("os.popen('cat data/?').read()", **options)
    assert run("os.popen('cat data/?').read()", **options) == first
    shell("echo unrelated > notes")
    assert run("os.popen('cat data/?').read()", **options) != first


@pytest.mark.parametrize("name", ["*.journal", "snapshot"])
def test_a_call_with_a_damaged_record_runs_again(run, name):
    first = run("1")
    for path in Path(os.environ["XDG_CACHE_HOME"]).glob(f"mutirao/projects/*/*/{name}"):
        path.write_bytes(path.read_bytes()[:-9])
    assert run("1") != first


def test_nothing_is_reused_in_a_project_that_is_too_large(run, monkeypatch):
    monkeypatch.setattr("mutirao._freshness._MAX_ENTRIES", 1)
    assert run("1") != run("1")


def test_a_new_package_counts_only_if_the_call_has_looked_for_it(run, tmp_path, monkeypatch):
    def run_with(package):
        shell(f"mkdir ../{package}-1.dist-info; echo {package}/a.py,, > ../{package}-1.dist-info/RECORD")
        return run("os.sys.modules['importlib.util'].find_spec('wanted')")

    monkeypatch.syspath_prepend(tmp_path)
    assert run_with("first") == run_with("unrelated") != run_with("wanted")


def test_a_commit_reruns_only_the_calls_that_run_git(run):
    commit = "git -c user.name=a -c user.email=a@example.org commit -q --allow-empty -m a"
    shell(f"git init -q; {commit}")
    calls = ["os.popen('git log').read()", "os.popen('echo').read()"]
    first = list(map(run, calls))
    shell(commit)
    assert [run(call) == first[nth] for nth, call in enumerate(calls)] == [False, True]
