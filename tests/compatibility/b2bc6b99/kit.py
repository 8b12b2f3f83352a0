"""Checks another binary against what 0.6.0 stored and offered. See ../README.md.

    python3 kit.py check BINARY      opens data.tar.gz and checks it
    python3 kit.py make BINARY       rewrites data.tar.gz

It uses this checkout's Python package, and needs Python 3.11 on Linux for x86-64. Job identities depend on absolute
paths, so it works in the fixed directory of 0.4.0's submissions kit. `check` prints a line for each fact, and exits
with 1 if one is false, or if a command or a wait fails.
"""

import importlib
import os
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from b9a1b22d.kit import STATE, Facts, master_options, printed_by
from b9a1b22d.submissions import kit as submissions

# An import statement cannot name a module that begins with a digit.
previous = importlib.import_module("432211c6.kit")
Lab = Any

HERE = Path(__file__).resolve().parent

RENAME = "each --batch rename --input . --output . 'tr a-z A-Z < {} > {}.new && rm {}' ::: a b"
# The job for `b` fails until the worker has the variable REPAIRED.
APPEND = """each --batch append --attempts 1 --input '{}' --output '{}'
            '[ {} = a ] || printenv REPAIRED && echo edited >> {}' ::: a b"""
SOFTWARE = "submit --key software --needs later --software venv -- python -c 'import greet; print(greet.WORD)'"
# A bundle includes the environment's pip. The real one would add 2 MB to the archive.
PIP = """
import sys, sysconfig, zipfile

for wheel in (zipfile.ZipFile(word) for word in sys.argv if word.endswith(".whl")):
    for entry in wheel.infolist():
        entry.filename = entry.filename.split(".data/purelib/")[-1]
        wheel.extract(entry, sysconfig.get_path("purelib"))
"""
# Only its first attempt lasts.
SHARED_GPU = """submit --preemptible --gpu-memory 20G --needs later
                -- sh -c 'cd; test -e reserved || { printenv JOB_GPU_MEMORY > reserved; exec sleep 600; }'"""
USAGE = "history --usage --since 2027-01 --by user --csv"

# A call that runs again returns other random digits. Its result has a class of the script.
CALLS = """
import dataclasses
import os
import model
import mutirao

@dataclasses.dataclass
class Result:
    double: int
    has_flag: bool
    digits: str

def measure(number):
    return Result(model.double(number), os.path.exists("flag"), os.urandom(8).hex())

with mutirao.Executor(batch="calls", update=True) as pool:
    print([result for result in pool.map(measure, [1, 2]) if isinstance(result, Result)])
"""


def start_lab(it: Lab, options: str = "") -> None:
    it.start("lab", f"up {options}")
    it.await_output("lab", "member ls", "leads")


def files_in(it: Lab, directory: str) -> dict[str, str]:
    return {file.name: file.read_text() for file in (it.base / directory).iterdir()}


def make_salvage(it: Lab) -> None:
    for word in ("held", "damaged", "later"):
        it.must("ana", f"submit --batch salvaged --key {word} --needs later -- echo {word}")
    it.stop()
    [log] = it.base.glob(f"lab/{STATE}/lab/master/**/jobs-*.log")
    log.write_bytes(log.read_bytes().replace(b"damaged", bytes(7)))
    it.must("lab", "admin salvage")
    start_lab(it)


def check_salvage(it: Lab) -> Facts:
    yield "a job after the gap in a salvaged log", printed_by(it, "later") == "later\n"
    yield "a job that the salvage has put on hold", '"BURIED"' in it.jobs("salvaged", "STATUS")
    it.must("ana", "batch retry salvaged")
    yield "it runs when it is retried", printed_by(it, "held") == "held\n"
    yield "its batch stays incomplete", it.run("ana", "batch results salvaged --wait").returncode == 1
    it.must("ana", "batch close salvaged")
    yield "until it is closed", it.run("ana", "batch results salvaged --wait").returncode == 0


def make_files(it: Lab) -> None:
    for name in ("a", "b"):
        it.write(f"ana/rename/{name}", name)
        it.write(f"ana/append/{name}", "")
    it.must("ana/rename", RENAME)
    it.run("ana/append", APPEND)


def check_files(it: Lab) -> Facts:
    yield "the trash lists old versions", "rename/a" in it.must("ana", "trash ls").stdout
    it.must("ana/rename", "batch undo rename")
    yield "an undo", files_in(it, "ana/rename") == {"a": "a", "b": "b"}
    it.must("ana/rename", "batch undo rename --redo")
    yield "its reversal", files_in(it, "ana/rename") == {"a.new": "A", "b.new": "B"}
    it.must("ana/append", APPEND)
    yield "an in-place edit is applied once", files_in(it, "ana/append") == {"a": "edited\n", "b": "edited\n"}


def make_waiting_jobs(it: Lab) -> None:
    it.shell("ana", "python3 -m venv --without-pip venv")
    for name, text in {"greet.py": 'WORD = "hello"\n', "pip/__init__.py": "", "pip/__main__.py": PIP}.items():
        it.write(f"ana/venv/lib/python3.11/site-packages/{name}", text)
    it.must("ana", SOFTWARE)
    shutil.rmtree(it.base / "ana/venv")
    it.must("ana", SHARED_GPU)


def check_waiting_jobs(it: Lab) -> Facts:
    yield "a waiting job with --software", printed_by(it, "software") == "hello\n"
    it.until("the job on the detected GPU", lambda: it.read("lab/reserved"))
    yield "a waiting job with --gpu-memory", it.read("lab/reserved") == f"{20 << 30}\n"
    yield "it is still preemptible", not it.run("ana", "submit --wait --priority 9 --needs gpu -- true").returncode


def make_calls(it: Lab) -> None:
    it.write("ana/calls/calls.py", CALLS)
    it.write("ana/calls/model.py", submissions.PROJECT["model.py"])
    it.write("expected/calls", it.run_calls())


def make_usage(it: Lab) -> None:
    """The batch is removed, so only the totals know of its jobs."""
    it.must("rui", f"join {it.invitation('--client rui')}")
    it.must("rui", "each --batch counted true ::: 1..3")
    it.must("rui", "batch rm counted")


def check_usage(it: Lab) -> Facts:
    yield "the usage totals of removed jobs", "\nuser,rui,3," in it.must("lab", USAGE).stdout


def make_hook(it: Lab) -> None:
    """Leaves a worker that the hook has reported as gone. Only `hook.json` makes its return an event."""
    it.start("away", f"join {it.invitation()} --name away --slots 1 --detect-gpus=false")
    it.until("the hook's record of the worker", lambda: '"away"' in hook_state(it))
    it.must("away", "down")
    it.until("the event", lambda: "WORKER_LEFT" in it.read("lab/events") and "true" in hook_state(it))


def hook_state(it: Lab) -> str:
    return "".join(file.read_text() for file in it.base.glob(f"lab/{STATE}/lab/master/**/hook.json"))


def check_hook(it: Lab) -> Facts:
    it.until("the worker's return", lambda: "WORKER_JOINED" in it.read("lab/events"))
    yield "--on-event reports the return of a worker that had left", True


def make(it: Lab) -> int:
    start_lab(it, f"{master_options('lab')} --keep-for 8760h --on-event 'cat >> events' --autostart=false")
    it.must("ana", f"join {it.invitation('--client ana')}")
    for part in (make_salvage, make_files, make_waiting_jobs, make_calls, make_usage, make_hook):
        part(it)
    it.stop()
    (it.base / "lab/events").unlink()
    with tarfile.open(HERE / "data.tar.gz", "w:gz") as tar:
        for name in ("lab", "ana", "away", "expected"):
            tar.add(it.base / name, name, filter=archived)
    print("data.tar.gz:", (HERE / "data.tar.gz").stat().st_size, "bytes")
    return 0


def archived(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    # The absent worker must return with the same id.
    if entry.name == f"away/{STATE}/lab/worker":
        entry.uid = entry.gid = 0
        return entry
    is_cache = entry.name.startswith(("ana/.cache/mutirao/conda", "ana/.cache/mutirao/wheels"))
    return None if is_cache else previous.archived(entry)


def check(it: Lab) -> int:
    subprocess.run(["tar", "-xzf", HERE / "data.tar.gz", "-C", it.base], check=True)
    start_lab(it, "--has later --env REPAIRED=1")
    # The event takes 10 s, which pass during the other checks.
    it.start("away", "up --env REPAIRED=1")
    faults = 0
    parts = (check_usage, check_salvage, check_files, check_waiting_jobs, previous.check_calls, check_hook)
    for part in parts:
        for fact, holds in part(it):
            print("ok    " if holds else "FAILED", fact, flush=True)
            faults += not holds
    print(f"{faults} faults with the data of 0.6.0")
    return 1 if faults else 0


def main(action: str, binary: str) -> int:
    os.umask(0o022)
    lab = previous.Lab(Path(binary).absolute(), submissions.BASE)
    with submissions.locked_base():
        submissions.install_programs(binary, None)
        archive = submissions.HERE / "data.tar.gz"
        subprocess.run(["tar", "-xzf", archive, "-C", lab.base, "python/cloudpickle"], check=True)
        shutil.copy(HERE.parents[1] / "fixtures/nvidia-smi", lab.base / "bin")
        lab.write("bin/gpus", "NVIDIA RTX A5000|24564\n")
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
