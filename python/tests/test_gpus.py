"""`gpu_memory=` and `preemptible=`, and calls on GPUs. A script stands in for `nvidia-smi`."""

import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import joblib
import mutirao
import pytest
from nodes import PATIENCE, until


@pytest.fixture
def lab(nodes, monkeypatch):
    """Starts a master, and a worker with cards of these sizes in MiB."""

    def start(*sizes, slots=4, detects=False):
        tools = nodes.directory / "tools"
        tools.mkdir()
        shutil.copy(Path(__file__).parents[2] / "tests/fixtures/nvidia-smi", tools)
        (tools / "gpus").write_text("".join(f"NVIDIA RTX A5000|{size}\n" for size in sizes))
        master = nodes.master("master")
        path = os.pathsep.join([str(tools), os.path.dirname(sys.executable), os.environ["PATH"]])
        offer = "--detect-gpus" if detects else f"--has=gpu={len(sizes)}"
        nodes.worker(master, "worker", f"--slots={slots}", offer, env={"PATH": path})
        monkeypatch.setenv("NODE_TO", master.address)

    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    return start


def test_calls_share_the_card_that_is_large_enough(lab, tmp_path):
    def meet(name):
        (tmp_path / name).touch()
        deadline = time.monotonic() + PATIENCE
        while len(os.listdir(tmp_path)) < 2 and time.monotonic() < deadline:
            time.sleep(0.01)
        return len(os.listdir(tmp_path)), os.environ["CUDA_VISIBLE_DEVICES"]

    lab(8192, 24564)
    with joblib.parallel_config(backend="mutirao", gpu_memory="10G"):
        assert joblib.Parallel(2)(joblib.delayed(meet)(name) for name in "ab") == [(2, "1")] * 2


def test_no_process_keeps_a_gpu_after_its_call(lab):
    lab(8192)
    with mutirao.Executor(needs="gpu", initializer=int) as pool:
        for _ in range(2):
            assert not os.path.exists(f"/proc/{pool.submit(os.getpid).result()}/fd/0")


def test_a_reused_process_never_shows_a_card_that_another_job_holds(lab, tmp_path, caplog):
    def hold():
        (tmp_path / "holds").touch()
        while (tmp_path / "holds").exists():
            time.sleep(0.01)

    def devices():
        return os.environ.get("CUDA_VISIBLE_DEVICES")

    lab(8192, 8192, detects=True)
    with mutirao.Executor() as plain, mutirao.Executor(needs="gpu") as training:
        assert plain.submit(devices).result() is None
        training.submit(hold)
        until("the card is held", (tmp_path / "holds").exists)
        seen = [plain.submit(devices).result() for _ in range(3)]
        (tmp_path / "holds").unlink()
    assert seen == ["1"] * 3 and caplog.text.count('pass needs="gpu"') == 1


def test_calls_move_away_from_a_bad_card_but_their_own_errors_reach_the_caller(lab):
    class OutOfMemoryError(RuntimeError):
        pass

    def train(number):
        if os.environ["CUDA_VISIBLE_DEVICES"] == "0":
            raise OutOfMemoryError("CUDA out of memory")
        time.sleep(0.2)
        return 1 / number

    lab(8192, 8192, 8192, 8192)
    with mutirao.Executor(needs="gpu") as pool:
        assert list(pool.map(train, range(1, 9))) == [1 / number for number in range(1, 9)]
        assert isinstance(pool.submit(train, 0).exception(), ZeroDivisionError)


def test_a_preempted_call_resumes_from_its_checkpoint_and_loses_no_attempt(lab, tmp_path, program):
    def train():
        if os.path.exists("state"):
            return Path("state").read_text()
        stopped = []
        signal.signal(signal.SIGTERM, lambda *_: stopped.append(True))
        (tmp_path / "started").touch()
        while not stopped:
            time.sleep(0.01)
        Path("state").write_text("saved")
        return "cut short"

    lab(8192)
    with mutirao.Executor(gpu_memory="6G", preemptible=True, checkpoint="state", attempts=1) as pool:
        call = pool.submit(train)
        until("the call runs", (tmp_path / "started").exists)
        urgent = [program, "submit", "--wait", "--priority=9", "--needs=gpu", "--", "true"]
        subprocess.run(urgent, check=True, timeout=PATIENCE)
        assert call.result() == "saved"


def test_a_stored_result_outlives_the_new_options(lab, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    lab(8192)
    results = []
    for options in {}, {"gpu_memory": "1G", "preemptible": True}:
        with mutirao.Executor(batch="sweep", update=True, **options) as pool:
            results.append(pool.submit(os.urandom, 8).result())
    assert results[0] == results[1]


def test_options_that_cannot_work_are_refused(cluster):
    for wrong in 0, 10, 0.5, True, "10", "much":
        with pytest.raises(ValueError, match="gpu_memory is"):
            mutirao.Executor(gpu_memory=wrong)
