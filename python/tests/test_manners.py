"""The package respects a program's logging, and survives changes in the private parts of other libraries."""

import subprocess
import sys

import mutirao
import pytest


def errors_of(program: str) -> str:
    return subprocess.run([sys.executable, "-c", program], capture_output=True, text=True).stderr


@pytest.mark.parametrize(
    ("setting", "expected"),
    [
        ("", "mutirao: 5%s\nmutirao: lost\n"),
        ("logging.basicConfig()", "INFO:mutirao:5%s\nWARNING:mutirao:lost\n"),
        ("logging.basicConfig(level='ERROR')", ""),
        ("logging.getLogger('mutirao').setLevel('WARNING')", "mutirao: lost\n"),
    ],
)
def test_messages_are_visible_once_unless_logging_hides_them(setting: str, expected: str) -> None:
    assert errors_of(f"from mutirao._console import *\n{setting}\ninform('5%s'); note('lost')") == expected


def test_an_unsupported_joblib_fails_only_our_backend() -> None:
    program = "import joblib; del joblib.parallel.FallbackToBackend; import mutirao; joblib.parallel_backend('mutirao')"
    assert "does not support joblib" in errors_of(program)


@pytest.mark.usefixtures("cluster")
def test_an_unknown_form_of_dask_tasks_is_refused() -> None:
    with mutirao.Executor() as pool, pytest.raises(RuntimeError, match="version of Dask"):
        pool.submit(eval("lambda tasks: tasks", {"__name__": "dask.local"}), [object()])
