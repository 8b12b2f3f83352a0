"""The program in `study` has loky's results, to the last digit, wherever its calls run."""

import json
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import joblib
import mutirao
import pytest
from nodes import until

pytestmark = pytest.mark.skipif(joblib.__version__.startswith("1.2."), reason="the program needs a later joblib")


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    return shutil.copytree(Path(__file__).parent / "study", tmp_path_factory.mktemp("home") / "study")


@pytest.fixture(scope="module")
def expected(project):
    results = run(project, "loky", "plain", "objects")
    assert len(results) >= 40
    return results


def run(project, *arguments):
    # The number of threads changes the order of sums, and loky derives it from the number of cores.
    env = {**os.environ, "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
    printed = subprocess.check_output([sys.executable, "uses.py", *arguments], cwd=project, env=env)
    return dict(map(json.loads, printed.splitlines()))


def test_in_a_private_cluster(project, expected):
    assert run(project, "mutirao", "plain", "objects") == expected


def test_in_a_lab_whose_worker_lacks_the_directory(project, expected, machine, monkeypatch):
    hide = ["unshare", "--map-root-user", "--mount", "sh", "-c", 'mount -t tmpfs none "$0" && "$@"', project.parent]
    machine("home", "up", through=hide)
    monkeypatch.delenv("NODE_TO", raising=False)
    assert run(project, "mutirao", "plain", "objects") == expected
    client = mutirao.Client()
    assert client.rows("uses")
    [seen] = client.rows(client.each("ls {} | wc -l", [str(project.parent)], workdir="."))
    assert int(seen["output"]) == 0


def test_with_an_invited_neighbour_that_finishes_all_calls_with_plain_results(project, expected, machine, monkeypatch):
    machine("home", "up")
    invitation = machine("home", "invite", "--neighbour=rui").split()[-1]
    machine("rui", "join", invitation, f"--share={sys.prefix}", f"--share={sys.base_prefix}")
    monkeypatch.delenv("NODE_TO", raising=False)
    with mutirao.Executor(local=True) as other:
        in_the_way = other.submit(time.sleep, 3600)
        try:
            until("the only own slot is taken", in_the_way.running)
            results = run(project, "mutirao", "plain")
        finally:
            in_the_way.cancel()
    assert {**results, **run(project, "mutirao", "objects")} == expected
