"""The programs in `study` have loky's results, to the last digit, wherever their calls run and whatever is reused.

They run in a subdirectory of their project. `MUTIRAO_SEED` chooses another order of the edits.
"""

import json
import os
import random
import shutil
import subprocess
import sys
import time
from pathlib import Path

import joblib
import mutirao
import pytest
from conftest import default_port_is_taken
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


def run(project, *arguments, program="uses.py"):
    # The number of threads changes the order of sums, and loky derives it from the number of cores.
    env = {**os.environ, "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
    # So does the choice of kernels. This variable describes one machine's CPU, so workers do not get it.
    env.pop("OPENBLAS_CORETYPE", None)
    printed = subprocess.check_output([sys.executable, program, *arguments], cwd=project / "notebooks", env=env)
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
    monkeypatch.setenv("NODE_NEIGHBOURS", "1")
    with mutirao.Executor(local=True) as other:
        in_the_way = other.submit(time.sleep, 3600)
        try:
            until("the only own slot is taken", in_the_way.running)
            results = run(project, "mutirao", "plain")
        finally:
            in_the_way.cancel()
    assert {**results, **run(project, "mutirao", "objects")} == expected


# For each call of `sweep.py` that uses the project: an edit that changes its result, and a part of the file's name.
EDITS = {
    "first": ("echo $N > data/first.txt", "first.txt"),
    "second": ("echo $N >> data/second.txt", "second.txt"),
    "config": ("echo $N > config.json", "config.json"),
    "optional": ("rm data/optional 2> /dev/null || touch data/optional", "optional"),
    "pattern": ("echo $N > data/logs/$N.log", "logs"),
    "folder": ("echo $N > data/parts/$N", "parts"),
    "module": ("echo RATE = $N > src/rates.py", None),
}

GIT = "git -c user.name=Ana -c user.email=ana@example.org -c commit.gpgsign=false"

HARMLESS = [
    "echo $N > notes-$N.md; echo $N >> notebooks/notes.md",
    "echo 'print($N)' | tee src/other_$N.py > notebooks/plot.py",
    "echo $N > data/unused-$N.csv; mkdir -p figures; echo $N > figures/loss.png",
    "echo $N > 'notebooks/#sweep.py#'; echo $N > data/.first.txt.swp",
    "echo '# A remark.' >> notebooks/sweep.py",
    "find . -name .git -prune -o -type f -exec touch {} +",
    f"git add -A; {GIT} commit -qm work --allow-empty; git checkout -q --orphan other-$N; git rm -qrf .; "
    f"{GIT} commit -qm empty --allow-empty; git checkout -q main",
]


def edit(project, commands, number):
    subprocess.run(["sh", "-ec", "\n".join(commands)], cwd=project, env={**os.environ, "N": str(number)}, check=True)


@pytest.fixture
def repository(tmp_path, monkeypatch):
    for name in ("h5py", "pyarrow"):
        pytest.importorskip(name)
    # Python would take an edit within one second for no edit.
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    project = shutil.copytree(Path(__file__).parent / "study", tmp_path / "study")
    start = "mkdir -p src data/logs data/parts; git init -q; git symbolic-ref HEAD refs/heads/main"
    edit(project, [start, *(command for name, (command, _) in EDITS.items() if name != "optional")], 10)
    return project


def sweep(project, backend):
    return run(project, backend, program="sweep.py")


def values(lines):
    return {name: line.get("value", line) for name, line in lines.items()}


def test_a_call_runs_again_exactly_if_something_that_it_has_used_has_changed(repository):
    if default_port_is_taken():
        pytest.skip("a master listens at the usual address")
    chance = random.Random(os.environ.get("MUTIRAO_SEED", "1"))
    changed = chance.sample(list(EDITS), len(EDITS))
    before = sweep(repository, "update")
    assert values(before) == values(sweep(repository, "loky"))
    assert (before["score"]["value"].split()[-1], before["reloaded"]["value"]) == ("True", "50 False")
    for number, names in enumerate([[], changed[:3], changed[3:]], 11):
        commands = [*chance.sample(HARMLESS, 2 if names else len(HARMLESS)), *(EDITS[name][0] for name in names)]
        chance.shuffle(commands)
        edit(repository, commands, number)
        after = sweep(repository, "update")
        assert values(after) == values(sweep(repository, "loky") if names else before), commands
        repeated = {name for name in after if after[name] != before[name]}
        # Testing a file also reveals its times.
        assert set(names) <= repeated <= {*names, "optional"}, commands
        before = after


def test_no_call_reads_the_stale_clone_of_a_worker(repository, nodes, tmp_path, monkeypatch):
    clone = shutil.copytree(repository, tmp_path / "clone")
    script = 'mount --bind "$0" "$1" && shift && exec "$@"'
    mount = ["unshare", "--map-root-user", "--mount", "sh", "-c", script, clone, repository]
    if subprocess.run([*mount, "true"], capture_output=True).returncode:
        pytest.skip("it needs a mount namespace")
    edit(repository, [command for command, _ in EDITS.values()], 11)
    expected = values(sweep(repository, "loky"))
    master = nodes.master("master")
    monkeypatch.setenv("NODE_TO", master.address)
    # With a second slot, a call could be blamed for what another one reads at the same time.
    nodes.worker(master, "stale", "--slots=1", through=mount)
    for name, line in sweep(repository, "mutirao").items():
        # With no worker that has the caller's file, a call may fail and name it.
        file = EDITS.get(name, (None, None))[1]
        assert line.get("value") == expected[name] or (file and file in line.get("error", "")), (name, line)
    nodes.worker(master, "home", "--slots=1")
    assert values(sweep(repository, "mutirao")) == expected
