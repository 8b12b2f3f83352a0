"""What programs expect of a local pool: its options, pools inside calls, and Dask."""

import multiprocessing
import os
import random
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import dask
import dask.bag
import joblib
import mutirao
import pytest
from mutirao._cluster._results import outcome_of
from nodes import PATIENCE, until
from test_executor import has_ended, printed_by, script
from test_labs import pytestmark as needs_system_python


@needs_system_python
def test_pools_work_inside_a_call_that_has_the_only_slot_of_a_confined_worker(nodes, capsys):
    def descend(depth):
        if depth == 0:
            print("bottom")
            return random.random()
        with mutirao.Executor(initializer=lambda seed: random.seed(seed), initargs=[depth]) as pool:
            if type(pool.submit(int, "x").exception()) is ValueError:
                return pool.submit(descend, pool.share(depth - 1)).result()

    def others():
        with multiprocessing.Pool(1) as first, ProcessPoolExecutor(1) as second:
            found = [*first.map(abs, [-1]), *second.map(abs, [-2])]
        return found + [joblib.Parallel(2, name)([joblib.delayed(abs)(-3)]) for name in ("mutirao", "loky")]

    master = nodes.master("master")
    nodes.worker(master, "worker", "--slots=1", "--confine")
    with mutirao.Executor(to=master.address) as pool:
        assert pool.submit(descend, 2).result() == random.Random(1).random()
        assert "bottom\n" in capsys.readouterr().out
        assert pool.submit(others).result() == [1, 2, [3], [3]]


def test_dask_fills_all_slots_and_its_own_modules_travel(cluster, tmp_path):
    (tmp_path / "meeting.py").write_text(
        "import os, time\ndef meet(place, name):\n    os.makedirs(f'{place}/{name}')\n"
        "    while len(os.listdir(place)) < 4: time.sleep(0.01)\n    return name"
    )
    text = """
        import dask, meeting, mutirao
        with mutirao.Executor(slots=2) as pool, dask.config.set(num_workers=1):
            for place, scheduler in enumerate([pool, "threads", "processes"]):
                tasks = [dask.delayed(meeting.meet)(str(place), name) for name in range(4)]
                print(*dask.compute(*tasks, scheduler=scheduler, pool=pool))
    """
    assert printed_by(tmp_path, text)[0] == "0 1 2 3\n" * 3


def test_dask_gets_only_plain_data_from_a_worker_that_is_not_trusted(cluster, monkeypatch):
    def from_neighbour(job, *rest):
        job["RESULT"]["mutirao.origin"]["NEIGHBOUR"] = "rui"
        return outcome_of(job, *rest)

    monkeypatch.setattr("mutirao._cluster._results.outcome_of", from_neighbour)
    with mutirao.Executor(attempts=1) as pool, dask.config.set(scheduler="processes", pool=pool):
        assert dask.delayed(abs)(-1).compute() == 1
        with pytest.raises(mutirao.UntrustedResultError):
            dask.delayed(Path)("a").compute()


def test_a_shuffle_on_disk_stays_in_the_program(cluster):
    with mutirao.Executor(1) as pool:
        [(process, numbers)] = dask.bag.range(4, 2).groupby(lambda _: os.getpid(), shuffle="disk").compute(pool=pool)
    assert (process, sorted(numbers)) == (os.getpid(), [0, 1, 2, 3])


def test_a_process_ends_after_its_calls_its_idle_time_or_its_executor(cluster):
    with mutirao.Executor(1, int, max_tasks_per_child=2, mp_context=multiprocessing.get_context()) as pool:
        first, second, third = (pool.submit(os.getpid).result() for _ in range(3))
    assert first == second != third
    with mutirao.Executor(1, int, idle_worker_timeout=0) as pool:
        idle = pool.submit(os.getpid).result()
        until("all have ended", lambda: all(map(has_ended, (first, third, idle))))


@pytest.mark.skipif(joblib.__version__.startswith("1.2."), reason="its Parallel takes no options for a backend")
def test_joblib_takes_the_options_of_loky(cluster):
    with joblib.parallel_config("mutirao", inner_max_num_threads=3, idle_worker_timeout=5, max_nbytes=1):
        calls = map(joblib.delayed(os.getenv), ["OMP_NUM_THREADS", "GIVEN"])
        assert joblib.Parallel(2, env={"GIVEN": "yes"})(calls) == ["3", "yes"]


def test_a_leak_fails_no_call(cluster, tmp_path):
    # A call from this module imports it, and so Dask, if an earlier test has changed a setting. That fills the limit.
    text = """
        import mutirao, os, time
        def leak(megabytes):
            leaked = vars(os).setdefault("leaked", [])
            leaked.append(b"x" * (megabytes << 20))
            if sum(map(len, leaked)) > 100 << 20:
                time.sleep(600)
            return megabytes
        for attempts, sizes in ((1, [15] * 8), (None, [55] * 2)):
            with mutirao.Executor(1, memory="100M", attempts=attempts) as pool:
                print(sum(pool.map(leak, sizes)))
    """
    assert printed_by(tmp_path, text)[0] == "120\n110\n"


def test_a_killed_program_leaves_no_files(cluster, tmp_path):
    text = "import mutirao, time\npool = mutirao.Executor()\nprint(flush=True)\ntime.sleep(600)"
    process = script(tmp_path, text, env={**os.environ, "TMPDIR": str(tmp_path)})
    process.stdout.readline()
    made = list(tmp_path.glob("mutirao-calls-*"))
    process.kill()
    process.communicate(timeout=PATIENCE)
    until("the directory is deleted", lambda: not made[0].exists())
