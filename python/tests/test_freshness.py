"""With `update=True`, each run gives what a fresh run gives, and an unchanged run reuses everything."""

import fcntl
import mmap
import os
import random
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import uuid
from contextlib import closing
from pathlib import Path

import mutirao
import pytest
from conftest import default_port_is_taken
from mutirao._files._contents import content_of
from test_labs import pytestmark as in_labs

BOOT_ID = "/proc/sys/kernel/random/boot_id"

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
        modules = ("io", "os", "glob", "ctypes", "multiprocessing")
        names = {name: __import__(name) for name in modules if f"{name}." in expression}
        function = eval(f"lambda: ({expression}, uuid.uuid4())", {"uuid": uuid, **names})
        with mutirao.Executor(1, batch=batch, update=True, **options) as pool:
            return pool.submit(function).result()

    return run


def shell(command):
    subprocess.run(command, shell=True, check=True)


# Returns the first byte of a file, as compiled code reads it.
READ = "(lambda path, c=ctypes.CDLL(None): c.read(c.open(path, 0), byte := ctypes.c_buffer(1), 1) and byte.raw)"
FORKED = "multiprocessing.get_context('fork').Pool(1).map"
OUTSIDE = "os.sys.modules['pathlib'].Path(os.pardir, 'outside')"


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
        ("glob.glob('**/*.csv', recursive=True)", "mkdir new; touch new/a.csv"),
        ("list(os.sys.modules['pathlib'].Path().rglob('*.csv'))", "touch data/parts/a.csv"),
        ("open('../project/link').read()", "ln -sf data/a link"),
        ("open(os.path.realpath('link')).read()", "ln -sf data/a link"),
        ("os.path.exists('data/a') and os.path.getsize('data/a')", "echo 22 > data/a"),
        ("os.popen('cat ../shelf/*').read()", "echo 2 > ../shelf/b"),
        ("os.popen('d=../shelf; cat $d/a').read()", "echo 2 > ../shelf/a"),
        (f"{READ}(os.path.join('..', 'shelf', 'a').encode())", "echo 2 > ../shelf/a"),
        (f"{READ}(('../shelf/%s' % 'a').encode())", "echo 2 > ../shelf/a"),
        (f"{READ}(f'../shelf/{{1 + 1}}.bin'.encode())", "echo 2 > ../shelf/2.bin"),
        (f"[{READ}(path.encode()) for path in glob.glob('data/*.md')]", "echo 2 > data/text.md"),
        (f"{READ}(f'data/fold{{1 + 1}}.csv'.encode())", "echo 2 > data/fold2.csv"),
        (f"{FORKED}(os.sys.modules['pathlib'].Path.read_text, [{OUTSIDE}])", "echo 2 > ../outside"),
        ("[entry.stat().st_size for entry in os.scandir('data')]", "echo 22 > data/a"),
        (f"{READ}(b'../' + bytes([115, 104]) + b'elf/a')", "echo 2 > ../shelf/a"),
        ("os.sys.modules['importlib.util'].find_spec('new') and 1", "touch new.py"),
        (f"os.popen('{sys.executable} -c \"import module\"').read()", "echo 'print(22)' > module.py"),
    ],
)
def test_a_change_counts_however_the_call_has_used_the_file(run, expression, edit, monkeypatch):
    monkeypatch.syspath_prepend(os.getcwd())
    shell("echo 1 > ../outside; ln -s ../outside link; ln -s . loop; echo 0 > data/a; touch notes module.py")
    shell(f"{sys.executable} -m compileall -q module.py; mkdir ../shelf; echo 1 > ../shelf/a")
    shell("echo 1 > data/text.md")
    first = run(expression)
    shell("echo unrelated > notes")
    assert run(expression) == first
    shell(edit)
    assert run(expression)[0] != first[0]


def test_what_a_call_has_not_used_reruns_nothing(run, monkeypatch):
    monkeypatch.syspath_prepend(os.getcwd())
    shell("echo 1 > data/train.csv; echo 2 > data/labels.csv; touch notes.md")
    expression = f"{READ}('data/train.csv'.encode()), os.path.isfile('data/labels.csv'), open('data/labels.csv').read()"
    expression += ", glob.glob('out/*.png'), os.sys.modules['importlib.util'].find_spec('tomllib').name"
    first = run(expression)
    shell("touch new.md other.py loss.png data/other.csv data/train2.csv '#notes.md#'; echo more >> notes.md")
    # A checkout of another branch and back does this.
    shell("cp -r data new; rm -r data; mv new data")
    assert run(expression) == first


def test_a_temporary_directory_of_a_call_does_not_count(cluster):
    def work():
        with tempfile.TemporaryDirectory() as directory:
            Path(directory, "a").write_text("a")
            return subprocess.check_output(["cat", *Path(directory).glob("*")], cwd=directory), uuid.uuid4()

    def run():
        with mutirao.Executor(batch="temporary", update=True) as pool:
            return pool.submit(work).result()

    assert run() == run()


def test_a_write_through_a_memory_map_counts(run, monkeypatch):
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory, open(f"{directory}/a", "w+b") as file:
        monkeypatch.chdir(directory)
        file.truncate(1)
        memory = mmap.mmap(file.fileno(), 1)
        for value in b"12":
            memory[0] = value
            first = run("open('a', 'rb').read()[0]")
            assert first[0] == value and run("open('a', 'rb').read()[0]") == first


def test_hashing_a_file_releases_no_lock():
    with open("data/locked", "w+") as file:
        fcntl.lockf(file, fcntl.LOCK_EX)
        assert content_of("data/locked")
        assert f":{os.stat('data/locked').st_ino} " in Path("/proc/locks").read_text()


@in_labs
def test_a_worker_checks_the_files_that_only_it_has(nodes, tmp_path, monkeypatch):
    shell("mkdir ../there ../scratch; echo 1 > ../there/a; echo other > ../boot")
    mounts = f"mount --bind {tmp_path}/there {tmp_path}/scratch; mount --bind {tmp_path}/boot {BOOT_ID}"
    master = nodes.master("master")
    nodes.worker(master, "far", "--slots=1", through=["unshare", "-rm", "sh", "-ec", f'{mounts}; exec "$@"', "sh"])

    def run():
        with mutirao.Executor(to=master.address, batch="far", update=True) as pool:
            return pool.submit(lambda path: (path.read_text(), uuid.uuid4()), tmp_path / "scratch/a")

    first = run().result()
    assert run().result() == first
    shell("echo 2 > ../there/a")
    assert run().result()[0] == "2\n"
    shell("rm ../there/a")
    assert isinstance(run().exception(), FileNotFoundError)


def test_an_edit_and_an_append_are_applied_once(run):
    shell("echo 1 > data/a")
    expression = "os.popen('cat data/a; sed -i s/^/0/ data/a; echo done >> log').read()"
    first = run(expression)
    shell("echo more >> log")
    assert run(expression) == first and Path("data/a").read_text() == "01\n"
    shell("echo 2 > data/a")
    assert run(expression)[0] == "2\n"


def test_without_the_observer_only_what_was_sent_can_be_checked(run):
    shell("echo 1 > data/a; touch data/notes")
    assert run("1", plain=True) != run("1", plain=True)
    expression = "open('data/a').read()"
    first = run(expression, plain=True, input="data")
    assert run(expression, plain=True, input="data") == first
    shell("echo unrelated > data/notes")
    assert run(expression, plain=True, input="data") != first


@pytest.mark.parametrize("name", ["*.journal", "packages"])
def test_a_call_with_a_damaged_record_runs_again(run, name):
    first = run("1")
    for path in Path(os.environ["XDG_CACHE_HOME"]).glob(f"mutirao/projects/*/*/{name}"):
        path.write_bytes(path.read_bytes()[:-9])
    assert run("1") != first


def test_a_new_package_counts_only_if_the_call_has_looked_for_it(run, tmp_path, monkeypatch):
    def run_with(package):
        shell(f"mkdir ../{package}-1.dist-info; echo {package}/a.py,, > ../{package}-1.dist-info/RECORD")
        return run("os.sys.modules['importlib.util'].find_spec('wanted')")

    monkeypatch.syspath_prepend(tmp_path)
    assert run_with("first") == run_with("unrelated") != run_with("wanted")


def test_an_installed_package_counts_only_if_the_call_has_imported_it(run, tmp_path, monkeypatch):
    def install(name, version):
        shell(f"cd ../site-packages; rm -rf {name}*; mkdir {name} {name}-{version}.dist-info")
        (tmp_path / f"site-packages/{name}/__init__.py").write_text("VALUE = 1")
        (tmp_path / f"site-packages/{name}-{version}.dist-info/RECORD").write_text(f"{name}/__init__.py,,")

    shell("mkdir ../site-packages")
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    for name in ("used", "unused"):
        install(name, 1)
    first = run("__import__('used').VALUE")
    install("unused", 2)
    install("used", 1)
    assert run("__import__('used').VALUE") == first
    (tmp_path / "site-packages/used/__init__.py").write_text("VALUE = 2")
    edited = run("__import__('used').VALUE")
    assert edited[0] == 2
    shell("mv ../site-packages/used-1.dist-info ../site-packages/used-2.dist-info")
    assert run("__import__('used').VALUE") != edited


@pytest.mark.parametrize("options", ["", "--separate-git-dir ../store"])
def test_a_commit_reruns_only_the_calls_that_run_git(run, options):
    commit = "git -c user.name=a -c user.email=a@example.org commit -q --allow-empty -m a"
    shell(f"git init -q {options}; {commit}")
    calls = ["os.popen('git log').read()", "os.popen('echo').read()"]
    first = list(map(run, calls))
    shell(commit)
    assert [run(call) == first[nth] for nth, call in enumerate(calls)] == [False, True]
