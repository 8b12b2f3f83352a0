"""Checks another binary against what 0.7.0 stored and offered. See ../README.md.

    python3 kit.py check BINARY      opens data.tar.gz, and compares the HTTP routes with routes.txt
    python3 kit.py make BINARY       rewrites data.tar.gz and routes.txt

It uses this checkout's Python package, and needs Python 3.11 on Linux for x86-64. Job identities depend on absolute
paths, so it works in the fixed directory of 0.4.0's submissions kit. `check` prints a line for each fact, and exits
with 1 if one is false, or if a command or a wait fails.
"""

import importlib
import json
import os
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from b2bc6b99 import kit as previous
from b9a1b22d.kit import STATE, Facts, master_options
from b9a1b22d.submissions import kit as submissions

# An import statement cannot name a module that begins with a digit.
Machines = importlib.import_module("432211c6.kit").Lab
Lab = Any

HERE = Path(__file__).resolve().parent

SORT = "each --batch sorted --project --discard scratch 'echo {} > scratch; sort -o ../{} ../{}' ::: a b"
DETACHED = "each --batch detached --project --detach --needs later 'wc -l < ../{} > {}.lines' ::: a b"
# The job for `b` fails until its script is repaired.
APPEND = "each --batch append --attempts 1 --input . --output . 'sh append.sh {}' ::: a b"
PAUSED = "each --batch paused --detach --needs later echo ::: a b"
GPUS = "NVIDIA RTX A5000|24564\n"

# A call that runs again returns other random digits.
CALLS = """
import os
import mutirao

def measure(name):
    with open(name) as file:
        return file.read(), os.urandom(8).hex()

with mutirao.Executor(batch="calls", update=True, input=["a", "b"]) as pool:
    print(*pool.map(measure, ["a", "b"]), sep="\\n")
"""


def make_project(it: Lab) -> None:
    for name, text in {"pyproject.toml": "", "a": "2\n1\n", "b": "4\n3\n5\n", "scripts/note": ""}.items():
        it.write(f"ana/study/{name}", text)
    it.must("ana/study/scripts", SORT)
    it.must("ana/study/scripts", DETACHED)


def check_project(it: Lab) -> Facts:
    it.must("ana/study/scripts", "batch results detached --wait")
    yield "a waiting run with --project is merged", it.read("ana/study/scripts/b.lines") == "3\n"
    it.must("ana/study", "batch undo sorted")
    yield "an undo from another directory of the project", it.read("ana/study/a") == "2\n1\n"
    it.must("ana/study/scripts", "batch undo sorted --redo")
    yield "its reversal", it.read("ana/study/a") == "1\n2\n" and not it.read("ana/study/scripts/scratch")


def make_unfinished_run(it: Lab) -> None:
    for name, text in {"a": "", "b": "", "append.sh": "[ $1 = a ] && echo edited >> $1\n"}.items():
        it.write(f"ana/append/{name}", text)
    it.run("ana/append", APPEND)


def check_unfinished_run(it: Lab) -> Facts:
    it.write("ana/append/append.sh", "echo edited >> $1\n")
    it.must("ana/append", APPEND)
    yield "a repeat edits each file once", [it.read(f"ana/append/{name}") for name in "ab"] == ["edited\n"] * 2


def make_link(it: Lab) -> None:
    """The job's link leads out of the directory through one of the user's."""
    it.write("ana/outside/file", "precious\n")
    it.write("ana/links/a", "")
    (it.base / "ana/links/own").symlink_to("../outside")
    it.must("ana/links", "each --input a --output . ::: 'ln -s own/file returned'")


def check_link(it: Lab) -> Facts:
    errors = it.run("ana/links", "each --output returned ::: 'echo changed > returned'").stderr
    is_intact = it.read("ana/outside/file") == "precious\n"
    yield "a link that a job has returned is not followed", "a job has returned" in errors and is_intact


def make_paused_batch(it: Lab) -> None:
    it.must("ana", PAUSED)
    it.must("ana", "batch set paused --priority 7")
    it.must("ana", "batch pause paused")


def check_paused_batch(it: Lab) -> Facts:
    it.must("ana", "submit --wait --needs later --priority 0 -- true")
    yield "a paused batch stays paused", it.jobs("paused", "STATUS").count("QUEUED") == 2
    yield "its priority", [job[1] for job in json.loads(it.jobs("paused", "PRIORITY"))] == [7, 7]
    it.must("ana", "batch resume paused")
    yield "it runs when it is resumed", it.must("ana", "batch results paused --wait -k").stdout == "a\nb\n"


def make_user(it: Lab) -> None:
    it.must("eva", f"join {it.invitation('--user eva')}")
    it.must("eva", "submit --batch sandboxed --needs never -- true")


def check_user(it: Lab) -> Facts:
    jobs = json.loads(it.must("eva", "job ls --json").stdout)["JOBS"]
    yield "a user sees only her own job, which is sandboxed", [job["METHOD"] for job in jobs] == ["confined"]
    yield "the lab lists her as a user", any(
        line.split()[:2] == ["eva", "user"] for line in it.must("lab", "invite --list").stdout.splitlines()
    )


def make_calls(it: Lab) -> None:
    for name, text in {"calls.py": CALLS, "a": "1", "b": "2"}.items():
        it.write(f"ana/calls/{name}", text)
    it.write("expected/calls", it.run_calls())


def check_calls(it: Lab) -> Facts:
    # Their records are from before the observer, so they run again.
    before = it.run_calls().splitlines()
    it.write("ana/calls/b", "3")
    after = it.run_calls().splitlines()
    yield "a stored call whose declared file is unchanged is reused", after[0] == before[0]
    yield "the call that has read the edited file runs again", after[1].startswith("('3'")


def check_gpus(it: Lab) -> Facts:
    it.await_output("lab", "member ls", "A5000")
    yield "the worker misses a card that it has had", "GPU 1 of lab-worker" in it.run("lab", "doctor").stdout


def check_routes(it: Lab) -> Facts:
    gone = set((HERE / "routes.txt").read_text().splitlines()) - it.routes()
    yield f"HTTP routes {sorted(gone) or ''}", not gone


def make(it: Lab) -> int:
    it.write("bin/gpus", 2 * GPUS)
    previous.start_lab(it, f"{master_options('lab')} --keep-for 8760h --autostart=false")
    it.must("ana", f"join {it.invitation('--client ana')}")
    for part in (make_project, make_unfinished_run, make_link, make_paused_batch, make_user, make_calls):
        part(it)
    (HERE / "routes.txt").write_text("\n".join(sorted(it.routes())) + "\n")
    it.stop()
    with tarfile.open(HERE / "data.tar.gz", "w:gz") as tar:
        for name in ("lab", "ana", "eva", "expected", f"lab/{STATE}/lab/worker/gpus.json"):
            tar.add(it.base / name, name, filter=previous.archived)
    print("data.tar.gz:", (HERE / "data.tar.gz").stat().st_size, "bytes")
    return 0


def check(it: Lab) -> int:
    subprocess.run(["tar", "-xzf", HERE / "data.tar.gz", "-C", it.base], check=True)
    it.write("bin/gpus", GPUS)
    previous.start_lab(it, "--has later")
    faults = 0
    parts = (check_project, check_unfinished_run, check_link, check_paused_batch, check_user, check_calls, check_gpus)
    for part in (*parts, check_routes):
        for fact, holds in part(it):
            print("ok    " if holds else "FAILED", fact, flush=True)
            faults += not holds
    print(f"{faults} faults with data and routes of 0.7.0")
    return 1 if faults else 0


def main(action: str, binary: str) -> int:
    os.umask(0o022)
    lab = Machines(Path(binary).absolute(), submissions.BASE)
    with submissions.locked_base():
        submissions.install_programs(binary, None)
        archive = submissions.HERE / "data.tar.gz"
        subprocess.run(["tar", "-xzf", archive, "-C", lab.base, "python/cloudpickle"], check=True)
        shutil.copy(HERE.parents[1] / "fixtures/nvidia-smi", lab.base / "bin")
        try:
            return make(lab) if action == "make" else check(lab)
        finally:
            lab.stop()


if __name__ == "__main__":
    if len(sys.argv) != 3 or sys.argv[1] not in ("make", "check"):
        sys.exit(__doc__)
    if sys.version_info[:2] != (3, 11):
        sys.exit("FAILED: the stored calls are pickles of Python 3.11; run this kit with that version")
    sys.exit(main(*sys.argv[1:]))
