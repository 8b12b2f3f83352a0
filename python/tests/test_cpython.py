"""CPython's own tests for pools of processes, from Debian's libpython3.11-testsuite, with our executor as the pool."""

import importlib
import multiprocessing
import os
import pickle
import subprocess
import sys
import time
import unittest
from pathlib import Path

import mutirao
import pytest
from mutirao._errors import RemoteTraceback
from nodes import PATIENCE

if sys.version_info[:2] != (3, 11):
    pytest.skip("the tests are those of Python 3.11", allow_module_level=True)

# To Debian's Python they are in the standard library. To another they are a user's module, which is sent to workers.
DIRECTORY = "/usr/lib/python3.11/test"
IS_DEBIANS = os.path.dirname(os.__file__) == os.path.dirname(DIRECTORY)
sys.path.append(DIRECTORY)
suite = importlib.import_module("test.test_concurrent_futures" if IS_DEBIANS else "test_concurrent_futures")

pytestmark = pytest.mark.usefixtures("cluster")

# Each test that the executor does not pass as it is, with the row of the manual's table that explains why.
PRIVATE, CRASH, UNPICKLING = "Private attributes", "A process dies", "A call or result cannot be unpickled"
DIFFERENCES = {
    "test_processes_terminate": PRIVATE,
    "test_context_manager_shutdown": PRIVATE,
    "test_del_shutdown": PRIVATE,
    "test_shutdown_no_wait": PRIVATE,
    "test_shutdown_deadlock_pickle": PRIVATE,
    "test_saturation": PRIVATE,
    "test_idle_process_reuse_one": PRIVATE,
    "test_idle_process_reuse_multiple": PRIVATE,
    "test_max_tasks_per_child": PRIVATE,
    "test_max_tasks_per_child_defaults_to_spawn_context": PRIVATE,
    "test_killed_child": CRASH,
    "test_max_workers_too_large": "`max_workers`",
    "test_initializer": "The initializer raises",
}


def test_the_manual_lists_each_difference():
    manual = (Path(__file__).parents[2] / "docs/reference/python.md").read_text()
    assert [row for row in {*DIFFERENCES.values(), UNPICKLING} if f"\n| {row} |" not in manual] == []


def run_script(option, script):
    """Takes the place of `assert_python_ok`, whose scripts import the pool from the standard library."""
    script = script.replace("from concurrent.futures import Executor", "from mutirao import Executor")
    script = script.replace("test.test_concurrent_futures", suite.__name__)
    command = [sys.executable, option, f"import sys; sys.path.append({DIRECTORY!r})\n{script}"]
    done = subprocess.run(command, capture_output=True, timeout=PATIENCE)
    assert done.returncode == 0, done.stderr
    return done.returncode, done.stdout, done.stderr


@pytest.fixture(autouse=True)
def adapted_suite(request, monkeypatch):
    if request.node.name in DIFFERENCES and request.cls is not TestInitializer:
        pytest.skip(DIFFERENCES[request.node.name])
    monkeypatch.setattr(suite, "assert_python_ok", run_script)
    # `test_traceback` knows the private class of the cause, and the attribute with its text.
    monkeypatch.setattr(suite.futures.process, "_RemoteTraceback", RemoteTraceback)
    monkeypatch.setattr(RemoteTraceback, "tb", property(str), raising=False)


class Ours(suite.ExecutorMixin, unittest.TestCase):
    executor_type = mutirao.Executor

    def get_context(self):
        return multiprocessing.get_context()


class TestInitializer(suite.InitializerMixin, Ours):
    pass


class TestFailingInitializer(suite.FailingInitializerMixin, Ours):
    pass


class TestShutdown(suite.ProcessPoolShutdownTest, Ours):
    def test_cancel_futures(self):
        """It expects the first call to start at once, so the files of the executor have to be at the worker."""
        self.executor.submit(time.sleep, 0).result()
        super().test_cancel_futures()


class TestWait(suite.WaitTests, Ours):
    def setUp(self):
        """These tests expect calls to end in the order of their sleeps, so their processes have to run already."""
        super().setUp()
        list(self.executor.map(time.sleep, [0.1] * 3))


class TestAsCompleted(suite.AsCompletedTests, Ours):
    pass


class TestExecutor(suite.ProcessPoolExecutorTest, Ours):
    pass


class TestDeadlock(suite.ExecutorDeadlockTest, Ours):
    """What cannot be unpickled breaks a ProcessPoolExecutor. Here the call fails with the error itself."""

    def test_error_at_task_unpickle(self):
        self._check_crash(pickle.UnpicklingError, id, suite.ErrorAtUnpickle())

    def test_exit_at_task_unpickle(self):
        self._check_crash(SystemExit, id, suite.ExitAtUnpickle())

    def test_error_during_result_unpickle_in_result_handler(self):
        self._check_crash(pickle.UnpicklingError, suite._return_instance, suite.ErrorAtUnpickle, ignore_stderr=True)

    def test_exit_during_result_unpickle_in_result_handler(self):
        self._check_crash(SystemExit, suite._return_instance, suite.ExitAtUnpickle)
