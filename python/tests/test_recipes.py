"""Runs the Python code of docs/reference/recipes.md as it is printed there, on two workers.

The tests with PyTorch and MLflow run in `.ci/run python-ml`.
"""

import collections
import contextlib
import importlib.util
import os
import re
import socket
import socketserver
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from nodes import PATIENCE, free_port, until
from test_hosts import kernel_in

PAGE = (Path(__file__).parents[2] / "docs/reference/recipes.md").read_text()
TRAIN, SWEEP, ASK_AND_TELL, PRUNING, MLFLOW = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)


def needs(module):
    return pytest.mark.skipif(not importlib.util.find_spec(module), reason=f"it needs {module}")


@pytest.fixture
def workers(isolation, nodes, monkeypatch):
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    master = nodes.master("master")
    monkeypatch.setenv("NODE_TO", master.address)
    return {name: nodes.worker(master, name, "--slots=1", "--grace=0", env={"PLACE": name}) for name in ("one", "two")}


def run(directory, *parts):
    (directory / "main.py").write_text("\n".join(parts))
    done = subprocess.run([sys.executable, "main.py"], cwd=directory, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


class Epochs(socketserver.ThreadingTCPServer):
    """Counts the epochs that calls begin, and holds two calls in their fourth. A file would be an input of theirs."""

    daemon_threads = True

    def __init__(self):
        super().__init__(("127.0.0.1", 0), None)
        self.begun = []
        self.held = {}
        self.may_go_on = threading.Event()

    def finish_request(self, request, _):
        place, rate, epoch = request.makefile().readline().split()
        self.begun.append((place, float(rate), int(epoch)))
        if float(rate) >= 0.01 and epoch == "3":
            self.held.setdefault(place, float(rate))
            self.may_go_on.wait()


MODEL = """
import os, socket, torch

def make_model():
    return torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 1))

def one_epoch(model, optimizer, data):
    if "JOB_ID" in os.environ:
        epoch = int(optimizer.state[model[0].weight].get("step", 0))
        with socket.socket() as test:
            test.connect(ADDRESS)
            test.sendall(f"{os.environ['PLACE']} {optimizer.defaults['lr']} {epoch}\\n".encode())
            test.recv(1)
    optimizer.zero_grad()
    loss = (model(data) - data.sum(1, keepdim=True)).square().mean()
    loss.backward()
    optimizer.step()
    return loss.item()

data = torch.randn(32, 4, generator=torch.Generator().manual_seed(1))
"""

# It trains again in the kernel, without an interruption.
COMPARE = """
import contextlib, tempfile
for rate, (losses, weights) in zip([0.001, 0.003, 0.01, 0.03], results, strict=True):
    with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
        torch.testing.assert_close((losses, weights), train(rate, data))
"""


@needs("torch")
def test_an_interrupted_sweep_in_jupyter_resumes(workers, tmp_path):
    def succeed(notebook, *cells):
        for cell in cells:
            shown = notebook.run(cell)
            assert "error" not in shown, shown

    with Epochs() as epochs, contextlib.ExitStack() as cleanup:
        threading.Thread(target=epochs.serve_forever).start()
        cleanup.callback(epochs.shutdown)
        cleanup.callback(epochs.may_go_on.set)
        definitions = f"ADDRESS = {epochs.server_address}", MODEL, TRAIN
        with kernel_in(tmp_path) as notebook:
            succeed(notebook, *definitions)
            cell = notebook.begin(SWEEP)
            # Then two calls have finished, and each worker is in the middle of another.
            for count in range(2 * 6 + 2 * 4):
                until("a call begins another epoch", lambda seen=count: len(epochs.begun) > seen)
            notebook.interrupt()
            assert notebook.output(cell)["error"] == "KeyboardInterrupt"
            workers["one"].process.terminate()
            workers["one"].process.wait(PATIENCE)
            epochs.may_go_on.set()
            succeed(notebook, SWEEP, COMPARE)
        with kernel_in(tmp_path) as restarted:
            succeed(restarted, *definitions, SWEEP, COMPARE)

    # Only the epoch that the stopped worker had begun was repeated.
    moved = epochs.held["one"]
    expected = [(rate, epoch) for rate in (0.001, 0.003, 0.01, 0.03) for epoch in range(6)] + [(moved, 3)]
    assert collections.Counter(begun[1:] for begun in epochs.begun) == collections.Counter(expected)
    assert [place for place, rate, _ in epochs.begun if rate == moved] == ["one"] * 4 + ["two"] * 3


@needs("optuna")
def test_optuna_asks_and_tells(workers, tmp_path):
    check = "assert [trial.value for trial in study.trials] == [score(**trial.params) for trial in study.trials]"
    run(tmp_path, "def score(rate): return (rate - 0.1) ** 2", ASK_AND_TELL, check, "assert len(study.trials) == 12")


@needs("optuna")
def test_optuna_prunes_with_a_shared_journal(workers, tmp_path):
    objective = """
def objective(trial):
    trial.set_user_attr("job", os.environ["JOB_ID"])
    trial.report(trial.number, step=0)
    if trial.should_prune():
        raise optuna.TrialPruned
    return trial.number
"""
    check = """
assert len(study.trials) == 12 and len({trial.user_attrs["job"] for trial in study.trials}) == 3
# The pruner waits for five finished trials, and no call has so many of its own.
assert study.trials[-1].state == optuna.trial.TrialState.PRUNED
"""
    run(tmp_path, objective, PRUNING, check)


@pytest.fixture
def tracking_server(workers, tmp_path_factory):
    port = free_port()
    command = [sys.executable, "-m", "mlflow", "server", "--host=127.0.0.1", f"--port={port}", "--workers=1"]
    variables = {**os.environ, "MLFLOW_SERVER_ENABLE_JOB_EXECUTION": "false"}
    server = subprocess.Popen(command, cwd=tmp_path_factory.mktemp("mlflow"), env=variables, start_new_session=True)

    def listens():
        assert server.poll() is None
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    try:
        until("the tracking server listens", listens)
        yield f"http://127.0.0.1:{port}"
    finally:
        os.killpg(server.pid, 9)
        server.wait()


@needs("mlflow")
def test_mlflow_gets_a_run_from_each_call(tracking_server, tmp_path):
    # MLflow looks for these in each call, which must not fail a call that has a directory of its own.
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    (tmp_path / ".env").write_text("COLOUR=blue\n")
    check = """
with mutirao.Executor(env={"MLFLOW_TRACKING_URI": uri}, output_dir="out") as pool:
    losses += pool.map(tracked, [2, 3])
runs = mlflow.search_runs([experiment], output_format="list")
logged = {float(run.data.params["rate"]): (run.info.status, run.data.metrics["loss"]) for run in runs}
assert len(runs) == 5 and logged == {loss / 2: ("FINISHED", loss) for loss in losses}
assert all(mlflow.artifacts.load_dict(f"{run.info.artifact_uri}/settings.json")["rate"] for run in runs)
"""
    run(tmp_path, f"uri = {tracking_server!r}", "def score(rate): return 2 * rate", MLFLOW, check)
