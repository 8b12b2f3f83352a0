"""A short tour of what depends on the version of Python, pip or joblib. It needs no large package."""

import importlib.util
import multiprocessing
import pkgutil
import subprocess
import sys
import time
from pathlib import Path

import joblib
import mutirao
import pytest
from nodes import PATIENCE
from test_packages import wheel

pytestmark = pytest.mark.usefixtures("cluster")


def test_all_modules_can_be_imported() -> None:
    for module in pkgutil.walk_packages(mutirao.__path__, "mutirao."):
        # That module is loaded only for a result with pandas objects.
        if module.name != "mutirao._pickling._dataframes" or importlib.util.find_spec("pandas"):
            assert importlib.import_module(module.name).__doc__


def test_a_call_has_its_modules_packages_and_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def work() -> None:
        import late

        Path("result").write_text(f"{late.WORD} {subprocess.getoutput('tool')} {Path('data').read_text()}")

    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("late.py").write_text("WORD = 'module'")
    Path("data").write_text("file")
    with mutirao.Executor(packages=[wheel("program", "tool")], input="data", output_dir="out") as pool:
        pool.submit(work).result()
        assert "late" in pool._kit._origins
    assert Path("out/result").read_text() == "module program file"


def test_joblib_gets_results_errors_and_timeouts() -> None:
    with joblib.parallel_backend("mutirao", n_jobs=2):
        assert joblib.Parallel()(joblib.delayed(abs)(-n) for n in range(20)) == list(range(20))
        with pytest.raises(ZeroDivisionError):
            joblib.Parallel()([joblib.delayed(divmod)(1, 0)])
        with pytest.raises(multiprocessing.TimeoutError):
            joblib.Parallel(timeout=0.1)([joblib.delayed(time.sleep)(600)])


def test_a_second_run_finds_its_results(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)

    def run() -> object:
        with joblib.parallel_backend("mutirao", batch="versions", update=True):
            return joblib.Parallel()([joblib.delayed(lambda: time.time())()])

    assert run() == run()


def test_the_classes_of_a_script_are_the_same_in_a_call() -> None:
    script = Path(__file__).parent / "scripts" / "classes.py"
    ended = subprocess.run([sys.executable, "-B", script], capture_output=True, text=True, timeout=PATIENCE)
    assert ended.stdout == "done\n", ended.stderr
