"""Scripts for `ProcessPoolExecutor` print the same with only the pool changed. Either spawn or fork may be the oracle.

In `scripts`, `###` begins a script and `---` one of its files. `examples.txt` has the tasks of examples for the
standard library, joblib and SciPy. They run in a lab with `project=True`, and only in `.ci/run software`.
"""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from nodes import PATIENCE, Nodes

if sys.version_info < (3, 11):
    pytest.skip("the scripts need a later Python", allow_module_level=True)

POOLS = """
import concurrent.futures, multiprocessing, sys
if KIND in ("spawn", "fork"):
    multiprocessing.set_start_method(KIND, force=True)
    Pool = concurrent.futures.ProcessPoolExecutor
else:
    import functools, mutirao
    Pool = functools.partial(mutirao.Executor, project=KIND == "project")

def show(function, items, workers=2, **options):
    if sys._getframe(1).f_globals["__name__"] == "__main__":
        with Pool(workers, **options) as pool:
            for future in [pool.submit(function, item) for item in items]:
                print(type(future.exception()).__name__ if future.exception() else future.result())
"""


def scripts(name):
    parts = re.split(r"(?m)^### (.*)\n", (Path(__file__).parent / "scripts" / name).read_text())
    return [pytest.param(text, id=title) for title, text in zip(parts[1::2], parts[2::2])]


def write(directory, script):
    parts = re.split(r"(?m)^--- (.*)\n", script if script.startswith("---") else f"--- main.py\n{script}")
    files = dict(zip(parts[1::2], parts[2::2]))
    if "pools" not in script:
        files["main.py"] = "from pools import Pool, show\n" + files["main.py"]
    elif "pools" not in files["main.py"]:
        files["main.py"] = files["main.py"].replace("\n", "\nfrom pools import Pool, show\n", 1)
    for name, text in files.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(text)


def run(directory, pool):
    (directory / "pools.py").write_text(f"KIND = {pool!r}{POOLS}")
    options = {"cwd": directory, "timeout": 7 * PATIENCE}
    return subprocess.run([sys.executable, "-B", "main.py"], capture_output=True, text=True, **options)


def compare(directory, script, pool):
    for library in {"mpmath", "tqdm"}.intersection(script.split()):
        pytest.importorskip(library)
    write(directory, script)
    ours = run(directory, pool)
    assert ours.returncode == 0 and ours.stdout, ours.stderr
    if ours.stdout != (spawned := run(directory, "spawn")).stdout:
        assert ours.stdout == run(directory, "fork").stdout, f"{ours.stderr}\nwith spawn: {spawned.stdout}"
    return ours.stderr


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("script", scripts("setup.txt"))
def test_what_a_script_sets_up(tmp_path, script):
    assert "mutirao:" not in compare(tmp_path, script, "plain")


@pytest.fixture(scope="module")
def lab(program, tmp_path_factory):
    """Its worker has neither the scripts nor their packages."""
    hide = "".join(f"mount -t tmpfs none {path} && " for path in (tmp_path_factory.getbasetemp(), sys.prefix))
    with Nodes(program) as nodes:
        copy = nodes.directory / "mutirao"
        subprocess.run(["cp", program, copy], check=True)
        nodes.program = copy
        master = nodes.master("master")
        through = ["unshare", "--mount", "sh", "-c", f'{hide} exec "$0" "$@"']
        nodes.worker(master, "worker", "--slots=2", through=through)
        yield master


@pytest.mark.large_software
@pytest.mark.parametrize("script", scripts("examples.txt"))
def test_examples_in_a_lab(tmp_path, lab, monkeypatch, script):
    monkeypatch.setenv("NODE_TO", lab.address)
    compare(tmp_path, script, "project")
