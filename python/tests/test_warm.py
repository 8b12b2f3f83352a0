"""Calls in a process that has served an earlier one. On Linux, its worker's event loop waits for them itself."""

import os
import signal
import sys
import time
from pathlib import Path

import mutirao
import pytest
from nodes import PATIENCE, Nodes, until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="other systems use a thread for every call")


@pytest.fixture(scope="module")
def lab(program, own_account):
    with Nodes(program) as nodes:
        master = nodes.master("master")
        yield master, nodes.worker(master, "worker", "--slots=1")


@pytest.fixture
def pool(lab):
    with mutirao.Executor(to=lab[0].address, attempts=1) as pool:
        # The first function of this module makes the module travel, which takes a new process.
        pool.process = pool.submit(lambda: os.getpid()).result()
        yield pool


def start_endless(pool, tmp_path):
    """Returns the future of a call that is running and prints nothing."""
    started = tmp_path / "started"
    future = pool.submit(lambda: (started.touch(), time.sleep(10 * PATIENCE)))
    until("the call has started", started.exists)
    return future


def has_ended(process):
    return not os.path.exists(f"/proc/{process}")


def test_simple_calls_wake_no_thread_of_the_worker(lab, pool):
    def wakes():
        threads = Path(f"/proc/{lab[1].process.pid}/task").iterdir()
        states = [(thread / "status").read_text() for thread in threads]
        ours = [state for state in states if state.startswith("Name:\trun-") and "run-watch" not in state]
        return sum(int(state.partition("\nvoluntary_ctxt_switches:")[2].split()[0]) for state in ours)

    before = wakes()
    assert list(pool.map(abs, range(-200, 0))) == list(range(200, 0, -1))
    # A call takes a thread if another one holds a lock at that moment.
    assert wakes() - before < 50


def test_arguments_and_results_of_any_size_leave_the_process_usable(pool):
    for size in [0, 4000, 13_000, 18_300, 18_500, 32_000, 200_000]:
        assert pool.submit(len, os.urandom(size)).result() == size
        assert pool.submit(bytes, size).result() == bytes(size)
    assert pool.submit(os.getpid).result() == pool.process


def test_output_and_exceptions_belong_to_their_own_calls(lab, capsys):
    def call(number):
        if number % 2:
            print(number)
        return 1 / (number % 3)

    # Only a limit keeps the order: without one, a call that was sent ahead and returned may be overtaken.
    with mutirao.Executor(max_workers=1, to=lab[0].address, attempts=1) as pool:
        process = pool.submit(lambda: os.getpid()).result()
        futures = [pool.submit(call, number) for number in range(12)]
        assert [isinstance(future.exception(), ZeroDivisionError) for future in futures] == [True, False, False] * 4
        assert capsys.readouterr().out.split() == list(map(str, range(1, 12, 2)))
        assert pool.submit(os.getpid).result() == process


def test_a_silent_death_fails_only_its_own_call(pool):
    dying, following = pool.submit(os._exit, 7), pool.submit(os.getpid)
    with pytest.raises(mutirao.JobError, match="exit status 7"):
        dying.result()
    assert following.result() != pool.process


def test_cancelling_a_call_ends_its_process_and_spares_the_next_call(pool, tmp_path):
    running = start_endless(pool, tmp_path)
    following = pool.submit(os.getpid)
    assert running.cancel()
    assert following.result() != pool.process
    until("the process has ended", lambda: has_ended(pool.process))


def test_a_worker_that_is_stopped_by_force_ends_the_running_call(nodes, tmp_path):
    master = nodes.master("master")
    worker = nodes.worker(master, "worker", "--slots=1")
    with mutirao.Executor(to=master.address) as pool:
        process = pool.submit(lambda: os.getpid()).result()
        running = start_endless(pool, tmp_path)
        worker.process.send_signal(signal.SIGTERM)
        until("the worker waits for the call", lambda: "draining" in worker.log())
        worker.process.send_signal(signal.SIGINT)
        worker.process.wait(PATIENCE)
        until("the process has ended", lambda: has_ended(process))
        running.cancel()
