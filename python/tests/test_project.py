"""`project=True` gives the answers and the files of the standard pool, on a worker that cannot see the project.

The tests with uv and pixi download packages, and run only in `.ci/run software`.
"""

import os
import re
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import cloudpickle
import mutirao
import pytest
import test_labs
from nodes import PATIENCE, Nodes

PYTHON = f"/usr/bin/python3.{sys.version_info[1]}"
pytestmark = [test_labs.pytestmark, pytest.mark.skipif(os.geteuid() != 0, reason="needs another account")]
labs = test_labs.labs

START = """
import concurrent.futures, os, subprocess, sys, time
from pathlib import Path

def Pool(**options):
    if os.environ.get("STANDARD"):
        return concurrent.futures.ProcessPoolExecutor(2)
    import mutirao
    return mutirao.Executor(**{"project": True, **options})
"""

STUDY = {
    ".git/HEAD": "",
    "data/a.csv": "1",
    "data/b.csv": "2",
    "genomes/g": "acgt",
    "obsolete": "",
    "lib/shapes/__init__.py": "from pathlib import Path\nDATA = Path(__file__).parents[2] / 'data'",
    "scripts/helper.py": "import sys, pathlib\nprint(pathlib.Path(sys.argv[1]).read_text() * 2)",
}

ANALYSIS = """
sys.path.append(str(Path(__file__).parents[1] / "lib"))
import shapes

def fit(name):
    here = Path(__file__).parent
    found = [Path("../data", name), here.parent / "data" / name, shapes.DATA / name, Path("../latest", name)]
    texts = [path.read_text() for path in (*found, Path("whole", name), Path("../genomes/g"))]
    os.makedirs("../out", exist_ok=True)
    os.system(f"python3 helper.py ../data/{name} > ../out/{name}")
    os.chdir("..")
    texts.append(subprocess.check_output(["cat", f"out/{name}"], text=True))
    os.chdir(here)
    return texts, Path.cwd().name

def tidy(ballast):
    os.remove("../obsolete")
    Path("../data/a.csv").write_text("edited")
    return ballast, sorted(set(os.listdir("..")) - {".venv", ".pixi"})

def read(path):
    return Path(path).read_text()

with Pool(dataset="../genomes") as pool:
    print(list(pool.map(fit, ["a.csv", "b.csv"])))
    print(list(pool.map(read, sorted(map(str, Path("../out").iterdir())))))
    calls = []
    for number in range(3):
        Path(f"in-{number}").write_text(str(number))
        calls.append(pool.submit(read, f"in-{number}"))
    print([call.result() for call in calls])
    print(pool.submit(tidy, "long answer" * 10_000).result()[1], pool.submit(read, "../data/a.csv").result())
"""


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def files_in(top):
    skipped = {"__pycache__", ".venv", ".pixi", "main.py"}
    paths = [path for path in Path(top).rglob("*") if skipped.isdisjoint(path.parts)]
    return {str(path.relative_to(top)): path.is_symlink() or path.is_dir() or path.read_bytes() for path in paths}


@pytest.fixture(scope="module")
def masters(program):
    """By whether their only worker, which has another account, may use namespaces."""
    with Nodes(program) as nodes:
        nodes.directory.chmod(0o755)
        nodes.program = shutil.copy(program, nodes.directory)
        found = {}
        # Without a secret, a master gives commands only to workers of its own account.
        secret = nodes.directory / "secret"
        subprocess.run([program, "admin", "secret", secret], check=True)
        words = ["admin", "token", f"--secret-file={secret}", "--role=worker"]
        token = subprocess.check_output([program, *words], text=True)
        for has_own_path in (True, False):
            found[has_own_path] = master = nodes.master(f"master-{has_own_path}", f"--secret-file={secret}")
            (home := nodes.directory / f"worker-{has_own_path}").mkdir()
            os.chown(home, 65534, 65534)
            env = {"PATH": "/usr/bin:/bin", "HOME": home, "MUTIRAO_NO_OWN_PATH": int(not has_own_path)}
            (home / "token").write_text(token)
            other = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"]
            nodes.worker(master, home.name, "--slots=2", f"--token-file={home}/token", env=env, through=other)
        yield found


@pytest.fixture(params=[True, False], ids=["own-path", "plain"])
def has_own_path(request, isolation, masters, monkeypatch):
    monkeypatch.setenv("NODE_TO", masters[request.param].address)
    monkeypatch.setenv("NODE_SECRET_FILE", str(masters[request.param].home.parent / "secret"))
    return request.param


@pytest.fixture
def run(program, tmp_path, monkeypatch):
    """Runs a script in the directory `scripts` of the study. Returns its output and its notes."""
    (library := tmp_path / "library").mkdir()
    for package in (mutirao, cloudpickle):
        (library / package.__name__).symlink_to(Path(package.__file__).parent)
    (root := tmp_path / "my study").mkdir()
    monkeypatch.chdir(root)
    write(STUDY)
    Path("latest").symlink_to("data")
    Path("scripts/whole").symlink_to(root / "data")

    def run(text, python=(PYTHON,), **variables):
        (root / "scripts/main.py").write_text(START + textwrap.dedent(text))
        env = {name: value for name, value in os.environ.items() if name not in ("VIRTUAL_ENV", "CONDA_PREFIX")}
        env.update(PYTHONPATH=str(library), MUTIRAO_PROGRAM=program, PYTHONDONTWRITEBYTECODE="1", **variables)
        options = {"cwd": root / "scripts", "env": env, "timeout": 6 * PATIENCE}
        ended = subprocess.run([*python, "main.py"], capture_output=True, text=True, **options)
        assert ended.returncode == 0, ended.stderr
        return ended.stdout, ended.stderr

    return run


def compare(run, text, python=(PYTHON,)):
    """Runs a script with the standard pool, restores the study, and expects the same with calls."""
    root = Path.cwd()
    before = files_in(root)
    expected = run(text, python, STANDARD="1")[0], files_in(root)
    for name in sorted(expected[1].keys() - before.keys(), reverse=True):
        os.rmdir(name) if os.path.isdir(name) else os.remove(name)
    write({name: content.decode() for name, content in before.items() if content is not True})
    out, notes = run(text, python)
    assert (out, files_in(root)) == expected, notes
    return before, notes


def test_calls_give_the_answers_and_files_of_the_standard_pool_and_can_be_undone(has_own_path, run, program):
    before, notes = compare(run, ANALYSIS.replace("Pool(", f"Pool(batch='study-{has_own_path}', "))
    assert all("deleted" in line for line in notes.splitlines()), notes
    subprocess.run([program, "batch", "undo", f"study-{has_own_path}"], cwd="scripts", check=True)
    assert {name: it for name, it in files_in(Path.cwd()).items() if not name.startswith("scripts/in-")} == before


def test_calls_get_the_environment_that_the_script_runs_in(has_own_path, run):
    subprocess.run([PYTHON, "-m", "venv", "--without-pip", ".venv"], check=True)
    site = next(Path(".venv/lib").glob("*/site-packages"))
    about = {"METADATA": "Metadata-Version: 2.1\nName: rate\nVersion: 1\n", "RECORD": "rate.py,,\n", "INSTALLER": "pip"}
    about["WHEEL"] = "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
    write({site / "rate.py": "RATE = 7", **{site / "rate-1.dist-info" / name: text for name, text in about.items()}})
    text = """
        def rate():
            import rate, decimal
            return rate.RATE, subprocess.check_output(["../.venv/bin/python", "-c", "import rate; print(rate.RATE)"])
        with Pool() as pool:
            print(pool.submit(rate).result())
    """
    compare(run, text, ["../.venv/bin/python"])


@pytest.mark.large_software
@pytest.mark.parametrize("tool", ["uv", "pixi"])
def test_an_editable_package_of_a_managed_project_finds_its_data(has_own_path, run, tool, monkeypatch):
    monkeypatch.setenv("UV_SYSTEM_CERTS", "1")
    monkeypatch.setenv("UV_PYTHON", PYTHON)
    manifest = """
        [project]
        name = "shapes"
        version = "1"
        dependencies = ["six"]
        [build-system]
        requires = ["hatchling"]
        build-backend = "hatchling.build"
        [tool.hatch.build.targets.wheel]
        packages = ["lib/shapes"]
        [tool.pixi.workspace]
        channels = ["conda-forge"]
        platforms = ["linux-64"]
        conda-pypi-map = { conda-forge = 'names.json' }
        [tool.pixi.dependencies]
        python = "3.12.*"
        [tool.pixi.pypi-dependencies]
        shapes = {path = ".", editable = true}
    """
    manifest = textwrap.dedent(manifest)
    write({"pyproject.toml": manifest if tool == "pixi" else manifest.partition("[tool.pixi")[0]})
    # An empty conda-to-PyPI name map keeps pixi from downloading one.
    write({"names.json": "{}"})
    subprocess.run([tool, "install" if tool == "pixi" else "sync"], check=True)
    python = "../.pixi/envs/default/bin/python" if tool == "pixi" else "../.venv/bin/python"
    text = ANALYSIS.replace('sys.path.append(str(Path(__file__).parents[1] / "lib"))', "") + textwrap.dedent("""
        code = "import six, shapes; print(sorted(path.name for path in shapes.DATA.iterdir()))"
        def child():
            return subprocess.check_output([sys.executable, "-Bc", code])
        with Pool() as pool:
            print(pool.submit(child).result())
    """)
    compare(run, text, [python])


def test_absolute_paths_lead_to_the_copy_or_the_call_fails_with_the_remedy(has_own_path, run):
    text = """
        DATA = Path(__file__).resolve().parents[1] / "data"
        def by_global():
            return (DATA / "a.csv").read_text()
        def by_command(data):
            return os.system(f"cat '{data}/b.csv' > '{data}/copy'")
        def computed(backwards):
            return sorted(map(os.path.basename, __import__("glob").glob(backwards[::-1] + "/*.csv")))
        with Pool() as pool:
            for call in [(by_global,), (by_command, str(DATA)), (computed, str(DATA)[::-1])]:
                print(pool.submit(*call).exception() or pool.submit(*call).result())
            print(pool.submit(os.path.exists, "helper.py").result())
    """
    if has_own_path:
        compare(run, text)
    else:
        *errors, last = run(text)[0].splitlines()
        assert len(errors) == 3 and all("no worker can show it there" in error for error in errors), errors
        assert last == "True"


def test_a_call_resumes_from_its_own_checkpoint_which_is_not_merged(has_own_path, run):
    write({"scripts/state": "of the terminal"})
    text = """
        def train(name):
            if not os.path.exists("state"):
                Path("state").write_text(name)
                time.sleep(60)
            Path(f"../model-{name}").write_text(Path("state").read_text())
        with Pool(checkpoint="state", timeout=2, stop_within=0.5) as pool:
            list(pool.map(train, "ab"))
    """
    run(text)
    assert [Path(name).read_text() for name in ("model-a", "model-b", "scripts/state")] == ["a", "b", "of the terminal"]


def test_a_call_says_why_it_was_not_merged_or_has_missed_a_file(has_own_path, run):
    write({".mutiraoignore": "secret", "secret": "", "../beside": ""})
    text = """
        def log(text):
            time.sleep(0.3)
            Path("log").write_text(text)
        with Pool() as pool:
            print(*filter(None, [call.exception() for call in [pool.submit(log, "a"), pool.submit(log, "b")]]))
            for text in "cd":
                pool.submit(log, text).result()
            for path in ("../secret", "../../beside", "absent"):
                print(pool.submit(os.stat, path).exception() and pool.submit(lambda: open(path)).exception())
    """
    conflict, ignored, outside, absent = run(text)[0].splitlines()
    assert 'conflicting changes to "scripts/log"' in conflict and "--" not in conflict
    assert Path("scripts/log").read_text() == "d"
    assert ".mutiraoignore" in ignored and re.search("add input='.*/beside'", outside)
    assert absent.startswith("[Errno 2]")


def test_an_update_reuses_calls_until_the_project_changes(has_own_path, run):
    text = f"""
        def double(name):
            Path("../data", name + ".2").write_text(Path("../data", name).read_text() * 2)
            return name + ".2"
        with Pool(batch="twice-{has_own_path}", update=True) as pool:
            print([Path("../data", name).read_text() for name in pool.map(double, list(pool.map(double, ["a.csv"])))])
    """
    assert run(text)[0] == "['1111']\n"
    out, notes = run(text)
    assert out == "['1111']\n" and "reused 2 of 2" in notes
    write({"data/a.csv": "5"})
    out, notes = run(text)
    assert out == "['5555']\n" and "reused 0 of 2" in notes


def test_an_update_sees_its_earlier_outputs_and_applies_an_edit_or_append_once(has_own_path, run):
    write({"log": "start\n"})
    text = f"""
        def make(name):
            os.makedirs("../out", exist_ok=True)
            Path("../out", name).write_text(Path("../data", name).read_text())
            with open("../log", "a") as log:
                print(name, file=log)
        def edit():
            Path("../obsolete").write_text(Path("../obsolete").read_text() + "x")
        with Pool(batch="earlier-{has_own_path}", update=True, max_tasks_per_child=1) as pool:
            print(pool.submit(lambda: sorted(path.name for path in Path("../out").glob("*"))).result())
            list(pool.map(make, ["a.csv", "b.csv"])), pool.submit(edit).result()
    """
    assert run(text)[0] == "[]\n"
    for reused in 3, 4:
        out, notes = run(text)
        assert out == "['a.csv', 'b.csv']\n" and f"reused {reused} of 4" in notes, notes
    assert sorted(Path("log").read_text().split()) == ["a.csv", "b.csv", "start"]
    assert Path("obsolete").read_text() == "x"
    os.remove("out/b.csv")
    assert run(text)[0] == "['a.csv']\n" and Path("out/b.csv").read_text() == "2"


def test_a_call_leaves_no_result_outside_the_project(has_own_path, run):
    text = """
        with Pool() as pool:
            print(pool.submit(os.system, "mkdir -p ~/results; echo 1 > ~/results/a").exception())
            print(pool.submit(os.system, "mkdir -p ~/.cache/fit; echo 1 > ~/.cache/fit/a").exception())
    """
    stranded, cached = run(text)[0].splitlines()
    assert "results" in stranded and "project=True" not in stranded and cached == "None"


def test_the_advice_for_paths_outside_the_project_works(has_own_path, run, tmp_path):
    write({"../raw/a": "1", "../home/data/b": "2", "../home/.gitconfig": "3", "../home/results/old": "kept"})
    text = f"""
        import re
        def fit(name):
            paths = ["../../raw/a", Path.home() / "data/b", Path.home() / ".gitconfig"]
            text = "".join(Path(path).read_text() for path in paths if os.path.exists(path))
            (Path.home() / "results" / name).write_text(text)
            return text
        options = {{"batch": "outside-{has_own_path}", "update": True, "input": [], "output_dir": []}}
        for _ in range(4):
            with Pool(**options) as pool:
                if not (error := pool.submit(fit, "first").exception()):
                    break
            assert (advice := re.search(r"; add (\\w+)='(.*)'", str(error))), error
            name, path = advice.groups()
            options[name].append(path)
        with Pool(**options) as pool:
            print(*pool.map(fit, ["first", "second"]))
            Path("../../raw/a").write_text("4")
            print(pool.submit(fit, "third").result())
            print(pool.submit(Path("../../raw/a").write_text, "lost").exception() is not None)
    """
    out, notes = run(text, HOME=str(tmp_path / "home"))
    assert out == "123 123\n423\nTrue\n" and "reused 1 of 4" in notes, notes
    saved = {path.name: path.read_text() for path in (tmp_path / "home/results").iterdir()}
    assert saved == {"old": "kept", "first": "123", "second": "123", "third": "423"}
    assert Path("../raw/a").read_text() == "4"


def test_the_advice_for_a_temporary_directory_works(has_own_path, run):
    text = """
        import tempfile
        def cache(directory):
            os.makedirs(directory := os.path.expanduser(directory), exist_ok=True)
            Path(directory, "fit").write_text("1")
        with tempfile.TemporaryDirectory() as directory:
            with Pool() as pool:
                print(pool.submit(cache, directory).exception())
                print(pool.submit(cache, "~/.cache/fit").exception())
            with Pool(output_dir=directory) as pool:
                print(pool.submit(cache, directory).exception() or os.listdir(directory))
    """
    advice, cached, saved = run(text)[0].splitlines()
    assert "'~/.cache/fit'" in advice and "add input= or output_dir=" in advice and cached == "None"
    # The other account cannot enter the real directory.
    assert saved == "['fit']" if has_own_path else saved.startswith("PermissionError")


def test_with_one_worker_a_call_sees_the_changes_of_the_one_before_it(has_own_path, run):
    text = """
        def double(digits):
            Path("../data/a.csv").write_text(text := Path("../data/a.csv").read_text() * 2 + digits.pop())
            return text
        with Pool(max_workers=1) as pool:
            print(*pool.map(double, [["2"], ["3"]]))
            digits = ["4"]
            calls = [pool.submit(*call) for call in [(time.sleep, 3600), (int, "x"), (double, ["9"]), (double, digits)]]
            digits[0] = "changed after submit"
            calls[2].cancel(), calls[0].cancel()
            print(type(calls[1].exception()).__name__, calls[3].result())
            calls = [pool.submit(time.sleep, 0.5), pool.submit(os.remove, "../obsolete")]
            pool.shutdown(cancel_futures=True)
        pool = Pool(max_workers=1)
        pool.submit(Path("first").write_text, "at exit")
        pool.submit(os.rename, "first", "second")
    """
    assert run(text)[0] == "112 1121123\nValueError 112112311211234\n"
    assert Path("obsolete").exists() and Path("scripts/second").read_text() == "at exit"


def test_an_update_with_one_worker_repeats_only_the_steps_whose_files_have_changed(has_own_path, run):
    text = f"""
        def double(source, target):
            Path("../data", target).write_text(text := Path("../data", source).read_text() * 2)
            return text
        with Pool(batch="steps-{has_own_path}", update=True, max_workers=1, max_tasks_per_child=1) as pool:
            print(*pool.map(double, ["a.csv", "b.csv", "a2"], ["a2", "b2", "a4"]))
    """
    for content, expected, reused in ("1", "11 22 1111", 0), ("1", "11 22 1111", 3), ("5", "55 22 5555", 1):
        write({"data/a.csv": content})
        out, notes = run(text)
        assert out.strip() == expected and f"reused {reused} of 3" in notes, notes


def test_declared_files_are_found_by_their_absolute_paths(has_own_path, run):
    text = """
        DATA, OUT = Path("../data").resolve(), Path("../out").resolve()
        def by_python(name):
            (OUT / name).write_text((DATA / name).read_text())
            Path("near-" + name).write_text(Path("data", name).read_text())
            return "long answer" * 10_000
        def by_command(name):
            os.system(f"cat '{DATA}/{name}' > '{OUT}/copy-{name}'")
        with Pool(project=False, input="../data", output_dir=OUT) as pool:
            for function in (by_python, by_command):
                for name in ("a.csv", "b.csv"):
                    print(pool.submit(function, name).exception())
    """
    errors = run(text)[0].splitlines()
    if has_own_path:
        assert errors == ["None"] * 4
        names = {f"{start}{name}.csv": text for start in ("", "near-", "copy-") for name, text in ("a1", "b2")}
        assert {path.name: path.read_text() for path in Path("out").iterdir()} == names
    else:
        assert len(errors) == 4 and all("use a relative one" in error for error in errors), errors


def test_neighbours_run_calls_only_if_asked(labs, run):
    labs.add_worker()
    text = """
        def where(seconds):
            time.sleep(seconds)
            Path(os.environ["JOB_ID"] + ".txt").write_text(Path("../data/a.csv").read_text())
            return os.environ["RESIDENT_GUEST"]
        for neighbours in (False, True):
            with Pool(neighbours=neighbours) as pool:
                print(sorted(set(pool.map(where, [2, 0, 0]))))
    """
    assert run(text)[0] == "['0']\n['0', '1']\n"
    assert len(list(Path("scripts").glob("*.txt"))) == 6


def test_one_note_says_that_calls_wait_while_neighbours_are_idle(labs, run, monkeypatch):
    monkeypatch.delenv("NODE_NEIGHBOURS")
    labs.add_worker()
    text = """
        import logging.handlers
        logging.getLogger("mutirao").addHandler(notes := logging.handlers.BufferingHandler(99))
        with Pool() as pool:
            calls = [pool.submit(time.sleep, 3600) for _ in range(2)]
            while not notes.buffer:
                time.sleep(0.05)
            for call in reversed(calls):
                call.cancel()
        print(*(record.getMessage() for record in notes.buffer))
    """
    assert run(text)[0].count("neighbours=True") == 1


def test_a_temporary_cluster_and_joblib_take_the_project_too(run, tmp_path):
    (tmp_path / "library/joblib").symlink_to(Path(test_labs.joblib.__file__).parent)
    text = """
        import joblib, mutirao
        def mark(name):
            Path(name).write_text(os.environ["JOB_PROJECT"])
        with joblib.parallel_backend("mutirao", project=".."):
            joblib.Parallel(n_jobs=1)(joblib.delayed(mark)(name) for name in "xy")
    """
    run(text)
    assert Path("scripts/x").exists() and Path("scripts/y").exists()


def test_keywords_that_do_not_fit_a_project_are_refused(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for options, words in [
        ({"neighbours": True, "local": True}, "either"),
        ({"project": True, "output_dir": "out"}, "must be outside"),
        ({"output_dir": ["a", "b"]}, "one directory"),
        ({"project": "/"}, "too broad"),
    ]:
        with pytest.raises(ValueError, match=words):
            mutirao.Executor(**options)
