"""`conda=`, with a tiny channel whose `python` starts the one of these tests, but without its packages."""

import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import cloudpickle
import joblib
import mutirao
import pytest
from mutirao._software import _environment

pytestmark = pytest.mark.skipif(not shutil.which("micromamba"), reason="needs micromamba")

# The environment lacks pytest, so it cannot import this module.
cloudpickle.register_pickle_by_value(sys.modules[__name__])


@pytest.fixture(scope="module")
def channel(tmp_path_factory):
    script = Path(__file__).parents[2] / "tests/fixtures/conda_channel.py"
    return subprocess.check_output([sys.executable, script, tmp_path_factory.mktemp("channel")], text=True).strip()


@pytest.fixture
def environment(channel, tmp_path, monkeypatch):
    """Writes a file with these packages in the current directory, and returns its name."""
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("MAMBA_ROOT_PREFIX", str(tmp_path / "mamba"))

    def write(packages="shout, greet=1", name="environment"):
        Path(f"{name}.yml").write_text(f"channels: ['{channel}', nodefaults]\ndependencies: [{packages}]\n")
        return f"{name}.yml"

    return write


def greet(name):
    import shout

    return shout.shout(subprocess.check_output(["greet", str(name)], text=True).strip())


def test_a_confined_neighbour_runs_calls_with_their_files_and_large_arguments(environment, machine, monkeypatch):
    machine("home", "up")
    invitation = machine("home", "invite", "--neighbour=rui").split()[-1]
    machine("rui", "join", invitation, "--has=rui", f"--share={sys.base_prefix}")
    monkeypatch.delenv("NODE_TO", raising=False)
    for place in ({"needs": "rui", "neighbours": True}, {"local": True}):
        with mutirao.Executor(conda=environment(), **place) as pool:
            assert list(pool.map(greet, "ab")) == ["HELLO A FROM 1.0", "HELLO B FROM 1.0"]
    Path("input").touch()
    Path("data").touch()
    with mutirao.Executor(conda=environment(), needs="rui", neighbours=True, input="input", dataset="data") as pool:
        call = pool.submit(lambda large: (greet(len(large)), sorted(os.listdir())), bytes(100_000))
        assert call.result() == ("HELLO 100000 FROM 1.0", ["data", "input"])


def test_a_private_cluster_prefers_the_environment_and_keeps_the_directory(environment, tmp_path):
    own = tmp_path / "site-packages"
    own.mkdir()
    (own / "shout.py").write_text("shout = str.lower")
    script = f"""
import mutirao, os, shout, subprocess
with mutirao.Executor(conda={environment()!r}) as pool:
    print(*pool.submit(lambda: (shout.shout(subprocess.getoutput("greet a")), os.getcwd())).result())
"""
    env = {**os.environ, "PYTHONPATH": os.pathsep.join([str(own), os.environ.get("PYTHONPATH", "")])}
    assert subprocess.check_output([sys.executable, "-c", script], env=env, text=True) == (
        f"HELLO A FROM 1.0 {os.getcwd()}\n"
    )


def test_joblib_with_one_job_repeats_calls_only_for_another_solved_list(environment, cluster):
    def run(packages, **options):
        # A file whose whole name is in this module would count as one that the call reads.
        file = environment(packages, "changing")
        with joblib.parallel_config("mutirao", conda=file, batch="conda", update=True, **options):
            return joblib.Parallel(n_jobs=1)([joblib.delayed(lambda: (greet("a"), os.urandom(8)))()])[0]

    first = run("shout, greet=1")
    assert run("shout, greet=1", solve_again=True) == first
    assert (first[0], run("shout, greet=2")[0]) == ("HELLO A FROM 1.0", "HELLO A FROM 2.0")


def test_an_executor_inside_a_call_has_the_same_environment(environment, cluster, monkeypatch):
    def nest(file):
        with mutirao.Executor(conda=file) as inner:
            return inner.submit(greet, "a").result()

    # The call lacks the script, and does not need it.
    Path("script.py").touch()
    monkeypatch.setattr(sys, "argv", ["script.py"])
    with mutirao.Executor(conda=environment(), output_dir="out") as pool:
        assert list(pool.map(nest, [None, "./environment.yml"])) == ["HELLO A FROM 1.0"] * 2
        with pytest.raises(ValueError, match="pass conda= or software= to the outer executor"):
            pool.submit(nest, "other.yml").result()


def test_a_conflict_raises_the_words_of_the_solver(environment, cluster):
    with pytest.raises(mutirao.SetupError, match=r"(?s)greet.*does not exist"):
        mutirao.Executor(conda=environment("greet=3"))
    with pytest.raises(mutirao.ClusterError, match=r"(?s)greet.*does not exist"):
        mutirao.Client().submit("greet", conda=environment("greet=3"))


def test_only_wheels_that_are_named_hide_packages_of_the_environment(environment, tmp_path):
    wheels = [tmp_path / f"{name}-2.0-py3-none-any.whl" for name in ("mine", "tzdata", "numpy")]
    for wheel in wheels:
        with zipfile.ZipFile(wheel, "w") as archive:
            archive.writestr("any.dist-info/METADATA", "Requires-Dist: NumPy>=1\nRequires-Dist: tzdata\n")
    solved = _environment.Environment(environment(), solve_again=False)
    solved.bundle = tmp_path
    (tmp_path / "explicit.txt").write_text("numpy-1.26-py311_0.conda\ntzdata-2026a-h1_0.conda\n")
    assert solved.lacks(wheels, ["./mine"], None) == wheels[:2]
    assert solved.lacks(wheels, ["./mine", "numpy==2.0"], None) == wheels
