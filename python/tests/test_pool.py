"""`mutirao.Pool`: CPython's own tests of `multiprocessing.Pool`, and what those leave out."""

import decimal
import importlib
import itertools
import multiprocessing.pool
import os
import subprocess
import sys
import time
import unittest
from pathlib import Path

import mutirao
import pytest
from mutirao._errors import RemoteTraceback
from nodes import PATIENCE

pytestmark = pytest.mark.usefixtures("cluster")


def test_a_generator_is_read_only_a_little_ahead_and_its_calls_have_the_settings_of_this_thread():
    numbers = itertools.count()
    with decimal.localcontext() as context, mutirao.Pool(2) as pool:
        context.prec = 3
        thirds = pool.imap(lambda x: time.sleep(600) if x > 1 else str(decimal.Decimal(x) / 3), numbers)
        assert [thirds.next(PATIENCE), thirds.next(PATIENCE)] == ["0", "0.333"]
        with pytest.raises(multiprocessing.TimeoutError):
            thirds.next(0.1)
        assert next(numbers) < 20


def test_join_waits_for_generators_and_callbacks(tmp_path):
    results = []
    pool = mutirao.Pool(2)
    pool.imap_unordered(Path.touch, (tmp_path / f"{number}.done" for number in range(30)))
    for number in range(5):
        pool.apply_async(divmod, (1, number), callback=results.append, error_callback=results.append)
    pool.close()
    pool.join()
    assert sorted(type(result).__name__ for result in results) == ["ZeroDivisionError", *["tuple"] * 4]
    assert len(list(tmp_path.glob("*.done"))) == 30


def test_an_iteration_goes_on_after_an_error_and_a_pool_works_inside_a_call():
    def nested(number):
        with mutirao.Pool() as inner:
            return inner.starmap(pow, [(1 / number, 2)])

    with mutirao.Pool(2) as pool:
        results = pool.imap(nested, [0, 2])
        pytest.raises(ZeroDivisionError, next, results)
        assert list(results) == [[0.25]]


def test_an_update_repeats_only_the_new_inputs_and_the_program_does_not_wait_for_an_open_pool(tmp_path):
    script = f"""
import mutirao, sys, time
with mutirao.Pool(1, batch="pool-{os.getpid()}", update=True) as pool:
    print(sum(pool.map(abs, range(int(sys.argv[1])))))
mutirao.Pool().apply_async(time.sleep, [600])
"""
    for count in 9, 10:
        command = [sys.executable, "-c", script, str(count)]
        ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=PATIENCE)
    assert ended.stdout == "45\n" and "reused 9 of 10" in ended.stderr, ended.stderr


# Each test of CPython that the pool does not pass, with the row of the manual's table that explains why.
PRIVATE = "Private attributes"
DIFFERENCES = {"test_make_pool": PRIVATE, "test_resource_warning": PRIVATE, "test_pool_worker_lifetime": PRIVATE}
DIFFERENCES["test_worker_finalization_via_atexit_handler_of_multiprocessing"] = PRIVATE
DIFFERENCES["test_unpickleable_result"] = "A lambda or a local class"


def test_the_manual_lists_each_difference():
    manual = (Path(__file__).parents[2] / "docs/reference/python.md").read_text()
    assert [row for row in DIFFERENCES.values() if f"\n| {row} |" not in manual] == []


if sys.version_info[:2] == (3, 11):
    suite = importlib.import_module("test._test_multiprocessing")

    @pytest.fixture(autouse=True)
    def adapted_suite(request, monkeypatch):
        if request.node.name in DIFFERENCES:
            pytest.skip(DIFFERENCES[request.node.name])
        monkeypatch.setattr(multiprocessing, "Pool", mutirao.Pool)
        # `test_traceback` knows the private class of the cause, and the attribute with its text.
        monkeypatch.setattr(multiprocessing.pool, "RemoteTraceback", RemoteTraceback)
        monkeypatch.setattr(RemoteTraceback, "tb", property(str), raising=False)

    class TestCPython(suite._TestPoolWorkerErrors, suite._TestPoolWorkerLifetime, suite._TestPool, unittest.TestCase):
        TYPE = "processes"
        Pool = mutirao.Pool
        # Its tests send methods of this class, which must not hold a pool.
        _test_traceback = suite._TestPool._test_traceback
        _test_wrapped_exception = suite._TestPool._test_wrapped_exception

        @classmethod
        def setUpClass(cls):
            pass

        tearDownClass = setUpClass

        def setUp(self):
            self.pool = self.enterContext(mutirao.Pool(4))
            # The tests expect processes that already run.
            self.pool.map(abs, range(8))
