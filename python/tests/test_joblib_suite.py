"""joblib's own tests for backends, from the installed package, with ours in the place of its backend loky."""

import sys
import types
from pathlib import Path

import cloudpickle
import joblib
import mutirao._joblib
import pytest
from joblib.test import test_parallel, test_store_backends
from joblib.testing import check_subprocess_call
from nodes import PATIENCE, Nodes

pytestmark = [
    pytest.mark.usefixtures("cluster"),
    pytest.mark.filterwarnings("ignore:.*adjusting the input task iterator"),
]

MEMMAP = "it expects arguments as numpy.memmap, in files that caller and worker share"
CANNOT_APPLY = {
    "test_auto_memmap_on_arrays_from_generator": MEMMAP,
    "test_memmapping_leaks": MEMMAP,
    "test_parallel_pickling": "it expects loky's own message; ours raises the error that pickling has raised",
    "test_parallel_thread_limit": "it needs a compiled helper that joblib's wheel does not have",
    "test_nested_parallelism_limit": "it derives the name of the class from the name of the backend",
}

# These have no parameter for the backend. They use the default one, or name loky.
WITHOUT_PARAMETER = {
    "test_exception_dispatch",
    "test_memmap_with_big_offset",
    "test_nested_loop_with_exception_with_loky",
    "test_parallel_byteorder_corruption",
    "test_parallel_kwargs",
    "test_parallel_pickling",
    "test_parallel_with_exhausted_iterator",
}


@pytest.fixture(scope="module")
def cluster(program, own_account):
    """Each test starts a process that imports joblib in each slot, so there are few slots."""
    with Nodes(program) as nodes:
        master = nodes.master("master")
        nodes.worker(master, "worker", "--slots=2")
        yield master


def run_script(command, timeout=None, **expected):
    """Takes the place of `check_subprocess_call`, whose scripts have to import the backend."""
    if command[1] == "-c":
        command = [sys.executable, "-c", f"import mutirao\n{command[2]}"]
    else:
        script = Path(command[1])
        script.write_text(f"import mutirao\n{script.read_text()}")
    check_subprocess_call(command, timeout=PATIENCE, **expected)


class WithPools(mutirao._joblib.Backend):
    """Two tests also check when loky replaces its private pool. Ours keeps its executor, so they get a token."""

    token = None

    def configure(self, *arguments, **options):
        self.token = object()
        return super().configure(*arguments, **options)

    def abort_everything(self, ensure_ready=True):
        self.token = object()
        super().abort_everything(ensure_ready)

    def terminate(self):
        self.token = None
        super().terminate()


@pytest.fixture(autouse=True)
def adapted_suite(request, monkeypatch):
    name = request.node.originalname
    if name in CANNOT_APPLY:
        pytest.skip(CANNOT_APPLY[name])
    if name in WITHOUT_PARAMETER:
        monkeypatch.setitem(joblib.parallel.BACKENDS, "loky", mutirao._joblib.Backend)
    if name in ("test_error_capture", "test_parallel_as_context_manager"):
        monkeypatch.setitem(joblib.parallel.BACKENDS, "mutirao", WithPools)
        monkeypatch.setattr(test_parallel, "get_workers", lambda backend: backend.token)
    monkeypatch.setattr(test_parallel, "check_subprocess_call", run_script)
    # The backends of joblib 1.2 rename this exception. Ours passes it on, as later ones do.
    monkeypatch.setattr(test_parallel, "WorkerInterrupt", KeyboardInterrupt, raising=False)


def is_for_loky(mark):
    return mark.name == "parametrize" and mark.args[0].endswith("backend") and "loky" in mark.args[1]


def narrowed(mark):
    if is_for_loky(mark):
        return pytest.mark.parametrize(mark.args[0], ["mutirao"]).mark
    # Every case starts processes, and -2 takes the same way as -1.
    if mark.name == "parametrize" and mark.args[0] == "n_jobs":
        return pytest.mark.parametrize("n_jobs", [count for count in mark.args[1] if count != -2]).mark
    return mark


def adopt(module):
    """Makes a test of this module from each test that has loky among its backends."""
    # Workers get joblib without its tests.
    cloudpickle.register_pickle_by_value(module)
    for name, test in vars(module).items():
        marks = getattr(test, "pytestmark", [])
        if name in WITHOUT_PARAMETER or name.startswith("test_") and any(map(is_for_loky, marks)):
            ours = types.FunctionType(test.__code__, test.__globals__, name, test.__defaults__, test.__closure__)
            ours.pytestmark = list(map(narrowed, marks))
            globals()[name] = ours


adopt(test_parallel)
adopt(test_store_backends)


@pytest.mark.skipif(joblib.__version__.startswith("1.2."), reason="some of them are newer")
def test_the_listed_tests_exist():
    assert {*CANNOT_APPLY, *WITHOUT_PARAMETER} <= globals().keys()
