"""`checkpoint=` and `stop_within=`, and what a call may do at its time limit."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import joblib
import mutirao
import pytest
from nodes import PATIENCE, until
from test_labs import labs  # noqa: F401
from test_labs import pytestmark as in_a_sandbox


def stepper(directory):
    """A call that returns its checkpoint if it has one. Otherwise it waits, and writes that at SIGTERM."""

    def call(name, *_):
        if os.path.exists("state"):
            return Path("state").read_text()
        stopped = []
        signal.signal(signal.SIGTERM, lambda *_: stopped.append(True))
        (directory / name).touch()
        while not stopped:
            time.sleep(0.01)
        Path("state").write_text(f"{name} was saved")
        return "cut short"

    return call


def test_a_handler_runs_at_the_time_limit_and_the_call_still_fails(cluster, tmp_path, capfd):
    def train(handle):
        def save(*_):
            time.sleep(0.2)
            Path(f"{handle.__name__}.saved").touch()
            os.write(1, b"saved\n")
            handle()

        signal.signal(signal.SIGTERM, save)
        while not os.path.exists(f"{handle.__name__}.saved"):
            time.sleep(0.01)
        return "cut short"

    def go_on():
        pass

    def stay():
        time.sleep(600)

    with mutirao.Executor(timeout=1, attempts=1, output_dir=tmp_path) as pool:
        for call in [pool.submit(train, handle) for handle in (go_on, sys.exit, stay)]:
            with pytest.raises(mutirao.JobError, match="timeout of 0:00:01,"):
                call.result()
    assert sorted(file.name for file in tmp_path.glob("*.saved")) == ["exit.saved", "go_on.saved", "stay.saved"]
    out, errors = capfd.readouterr()
    assert out == "saved\n" * 3
    assert errors.count(" in train\n") >= 3


def test_stop_within_gives_a_handler_more_time(cluster, tmp_path):
    def train():
        signal.signal(signal.SIGTERM, lambda *_: (time.sleep(2.5), Path("saved").touch(), sys.exit()))
        time.sleep(600)

    with mutirao.Executor(timeout=0.5, stop_within=PATIENCE, attempts=1, output_dir=tmp_path) as pool:
        assert isinstance(pool.submit(train).exception(), mutirao.JobError)
    assert (tmp_path / "saved").exists()


@pytest.mark.parametrize("options", [{}, {"checkpoint": "state"}])
def test_a_call_that_holds_the_interpreters_lock_is_stopped(cluster, options, capfd):
    def spin():
        signal.signal(signal.SIGTERM, print)
        return sum(range(10**15))

    pool = mutirao.Executor(timeout=3 if options else 1, stop_within=0.2, attempts=1, **options)
    with pool, pytest.raises(mutirao.JobError, match=f"timeout of 0:00:0{3 if options else 1},"):
        pool.submit(spin).result()
    assert " in spin\n" in capfd.readouterr().err


def test_the_time_limit_begins_again_with_each_call(cluster):
    with mutirao.Executor(1, timeout=2) as pool:
        assert len(set(pool.map(lambda _: time.sleep(0.6) or os.getpid(), range(4)))) == 1


def test_a_timed_out_call_resumes_from_its_own_checkpoint(cluster, tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    Path("state").write_text("the caller's")
    with mutirao.Executor(checkpoint="state", timeout=4) as pool:
        assert list(pool.map(stepper(tmp_path), "ab", chunksize=2)) == ["a was saved", "b was saved"]
    assert not caplog.messages


def test_a_call_resumes_on_another_worker_after_a_shutdown_and_after_a_loss(nodes, tmp_path, program):
    def train():
        steps = sorted(os.listdir("run")) if os.path.isdir("run") else []
        os.makedirs("run", exist_ok=True)
        Path("run", f"{len(steps)}").write_text(os.environ["PLACE"])
        if len(steps) < 2:
            signal.signal(signal.SIGTERM, lambda *_: (Path("last").write_text("handled"), sys.exit()))
            (tmp_path / os.environ["PLACE"]).write_text(os.environ["JOB_ID"])
            time.sleep(600)
        return [Path("run", step).read_text() for step in steps], Path("last").read_text()

    def is_saved(job, file):
        show = [program, "job", "show", job, f"--to={master.address}", f"--output-dir={tmp_path / 'seen'}"]
        subprocess.run(show, capture_output=True)
        return (tmp_path / "seen/work" / file).exists()

    master = nodes.master("master")
    first = nodes.worker(master, "first", "--grace=0", env={"PLACE": "first"})
    with mutirao.Executor(to=master.address, checkpoint=["run", "last"], output_dir=tmp_path / "out") as pool:
        call = pool.submit(train)
        job = until("the call runs", lambda: (tmp_path / "first").exists() and (tmp_path / "first").read_text())
        first.process.terminate()
        second = nodes.worker(master, "second", env={"PLACE": "second"})
        until("the worker has saved the running call's checkpoint", lambda: time.sleep(0.5) or is_saved(job, "run/1"))
        second.kill()
        nodes.worker(master, "third", env={"PLACE": "third"})
        assert call.result() == (["first", "second"], "handled")
    assert sorted(os.listdir(tmp_path / "out/run")) == ["0", "1", "2"]


@pytest.mark.parametrize("in_lab", [True, False])
def test_an_update_resumes_a_call_that_timed_out_or_was_cancelled(in_lab, nodes, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    to = None
    if in_lab:
        master = nodes.master("master")
        nodes.worker(master, "worker", "--slots=2")
        to = master.address
    elif "NODE_TO" in os.environ:
        pytest.skip("another master has the default port")
    options = {"to": to, "batch": "resumed", "update": True, "checkpoint": "state"}
    call = stepper(tmp_path)
    large = bytes(range(256)) * 4096
    with mutirao.Executor(**options) as pool:
        cancelled = pool.submit(call, "cancelled")
        until("the call runs", (tmp_path / "cancelled").exists)
        cancelled.cancel()
    with mutirao.Executor(**options, timeout=5, attempts=1) as pool:
        assert "timeout of 0:00:05," in str(pool.submit(call, "late", large).exception())
    with mutirao.Executor(**options, memory="1G") as pool:
        # This call changes the modules that the others get.
        assert pool.submit(lambda: joblib.__name__ and os.path.exists("state")).result() is False
        calls = [pool.submit(call, "late", large), pool.submit(call, "cancelled")]
        assert [call.result(PATIENCE) for call in calls] == ["late was saved", "cancelled was saved"]


def test_an_update_does_not_resume_a_call_that_raised_unless_its_limits_change(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def fail_once():
        if not os.path.exists("state"):
            Path("state").write_text("x")
            raise ValueError("afresh")
        return "resumed"

    def run(**limits):
        with mutirao.Executor(batch="raised", update=True, checkpoint="state", **limits) as pool:
            call = pool.submit(fail_once)
            return str(call.exception() or call.result())

    assert [run(), run(), run(timeout=600)] == ["afresh", "afresh", "resumed"]


@pytest.mark.parametrize("options", [{"n_jobs": 1}, {"n_jobs": 2, "batch_size": 3}])
def test_each_call_of_joblib_has_its_own_checkpoint(cluster, options, tmp_path, monkeypatch):
    def remember(number):
        if not os.path.exists("state"):
            Path("state").write_text(str(number))
        return int(Path("state").read_text())

    monkeypatch.chdir(tmp_path)
    with joblib.parallel_config("mutirao", checkpoint="state"):
        assert joblib.Parallel(**options)(map(joblib.delayed(remember), range(3))) == [0, 1, 2]


def test_a_resumed_call_has_its_other_files_and_a_wrong_path_is_named_once(cluster, caplog):
    def resume():
        with open("history.csv", "a") as history:
            history.write("row\n")
        if not os.path.exists("state"):
            Path("state").write_text("x")
            time.sleep(600)
        return Path("history.csv").read_text()

    with mutirao.Executor(checkpoint=["state", "typo"], timeout=4) as pool:
        calls = [pool.submit(resume), pool.submit(resume)]
        assert [call.result() for call in calls] == ["row\nrow\n"] * 2
    [missing] = [message for message in caplog.messages if "checkpoint" in message]
    assert "never wrote its checkpoint 'typo'" in missing


def test_sigterm_to_all_processes_does_not_make_a_result_of_unfinished_work(nodes, tmp_path):
    def train():
        if (tmp_path / "a").exists():
            return "second attempt"
        (tmp_path / "processes").write_text(f"{os.getppid()} {os.getpid()}")
        return step("a")

    step = stepper(tmp_path)
    master = nodes.master("master")
    first = nodes.worker(master, "first")
    with mutirao.Executor(to=master.address, checkpoint="state") as pool:
        call = pool.submit(train)
        until("the call runs", (tmp_path / "a").exists)
        for process in [first.process.pid, *map(int, (tmp_path / "processes").read_text().split())]:
            os.kill(process, signal.SIGTERM)
        nodes.worker(master, "second")
        assert call.result(PATIENCE) == "second attempt"


@in_a_sandbox
def test_a_call_that_a_neighbour_preempts_resumes_at_home(labs, nodes, program, capfd):  # noqa: F811
    def train():
        if os.path.exists("state"):
            return Path("state").read_text(), os.environ["PLACE"]
        signal.signal(signal.SIGTERM, lambda *_: (Path("state").write_text(os.environ["JOB_CONFINED"]), sys.exit()))
        print("training")
        time.sleep(600)

    with mutirao.Executor(checkpoint="state", attempts=1) as pool, contextlib.ExitStack() as cleanup:
        call = pool.submit(train)
        cleanup.callback(call.cancel)
        until("the call runs at the neighbour", lambda: "training" in capfd.readouterr().out)
        nodes.worker(labs, "own-room", f"--secret-file={os.environ['NODE_SECRET_FILE']}", env={"PLACE": "home"})
        away = [f"--to={nodes.started[1].address}", f"--secret-file={nodes.directory / 'other.secret'}"]
        subprocess.run([program, "submit", *away, "--local", "--", "sleep", "600"], check=True)
        assert call.result() == ("1", "home")


def test_options_that_cannot_work_are_refused(cluster):
    for wrong in ["", ".", "/tmp/state", "../state", "a\nb", "a" * 251]:
        with pytest.raises(ValueError, match="inside the call's own directory"):
            mutirao.Executor(checkpoint=[wrong])
    with pytest.raises(ValueError, match="stop_within"):
        mutirao.Executor(stop_within=0)
