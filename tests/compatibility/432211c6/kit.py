"""Checks another binary against what 0.5.0 stored and offered. See ../README.md.

    python3 kit.py check BINARY      opens data.tar.gz and checks it
    python3 kit.py make BINARY       rewrites data.tar.gz

It uses this checkout's Python package, and needs Python 3.11 on Linux for x86-64. Job identities depend on absolute
paths, so it works in the fixed directory of 0.4.0's submissions kit. `check` prints a line for each fact, and exits
with 1 if one is false, or if a command or a wait fails.
"""

import json
import os
import subprocess
import sys
import tarfile
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from b9a1b22d.kit import PATIENCE_SECONDS, STATE, Facts, Machines, master_options, pretend_slurm, printed_by
from b9a1b22d.submissions import kit as submissions

HERE = Path(__file__).resolve().parent

SWEEP = "each --batch sweep --update --input number --output 'out/{}' 'expr $(cat number) + {} > out/{}' :::"
DETACHED = "each --batch detached --detach --input number --output 'late/{}' 'cp number late/{}' ::: a"
WAITING = "submit --batch waiting --update --needs never --priority {} --job-timeout {} -- true"
# The job for `b` fails until the worker has the variable REPAIRED.
MERGE = """each --batch merge --attempts 1 --input . --output .
           '[ {} = a ] || printenv REPAIRED && cat {} {} > {}.twice && rm {}' ::: a b"""

# A call that runs again returns other random digits. The stamp of a data file includes its inode, which no archive
# preserves, so the call depends on a module and a missing file instead.
CALLS = """
import os
import model
import mutirao

def measure(number):
    return model.double(number), os.path.exists("flag"), os.urandom(8).hex()

with mutirao.Executor(batch="calls", update=True) as pool:
    print(list(pool.map(measure, [1, 2])))
"""


class Lab(Machines):
    """Also accepts `MACHINE/DIRECTORY` in place of a machine, to run a command below its home."""

    def place(self, machine: str) -> dict[str, Any]:
        place = super().place(machine.partition("/")[0])
        place["cwd"] = self.base / machine
        place["env"]["PATH"] = f"{self.base}/bin:{place['env']['PATH']}"
        place["env"]["MUTIRAO_CPU_TIMES"] = os.devnull
        return place

    def shell(self, machine: str, script: str) -> str:
        words = ["sh", "-ec", script]
        done = subprocess.run(words, capture_output=True, text=True, timeout=PATIENCE_SECONDS, **self.place(machine))
        if done.returncode:
            sys.exit(f"FAILED: {script}: {done.stdout}{done.stderr}")
        return str(done.stdout)

    def run_calls(self) -> str:
        return self.shell("ana/calls", f"PYTHONPATH={self.base}/python python3 -BS calls.py")

    def jobs(self, batch: str, *fields: str) -> str:
        """The ids and these fields of a batch's jobs, as text that can be stored and compared."""
        jobs = json.loads(self.must("ana", f"job ls --batch {batch} --json").stdout)["JOBS"]
        return json.dumps(sorted([job[field] for field in ("JOB_ID", *fields)] for job in jobs))


def make_updates(it: Lab) -> None:
    it.write("ana/number", "40")
    it.must("ana", f"{SWEEP} 1..3")
    it.write("expected/sweep", it.jobs("sweep", "ATTEMPT"))
    it.must("ana", f"{SWEEP} 1..2")
    it.must("ana", WAITING.format(3, "1h"))
    it.must("ana", WAITING.format(6, "2h"))
    it.write("expected/waiting", it.jobs("waiting", "PRIORITY", "TIMEOUT_MS"))


def check_updates(it: Lab) -> Facts:
    summary = it.must("ana", f"{SWEEP} 1..3").stderr
    yield "--update keeps the stored jobs", "2 kept" in summary
    yield "--update restores a displaced result", "1 restored" in summary and it.read("ana/out/3") == "43\n"
    yield "none of them runs again", it.jobs("sweep", "ATTEMPT") == it.read("expected/sweep")
    yield "limits that changed in place", it.jobs("waiting", "PRIORITY", "TIMEOUT_MS") == it.read("expected/waiting")
    yield "--update keeps that job", "1 kept" in it.must("ana", WAITING.format(6, "2h")).stderr


def make_files(it: Lab) -> None:
    it.must("ana", DETACHED)
    it.until("the detached job's result", lambda: '"OK"' in it.jobs("detached", "STATUS"))
    for name in ("a", "b"):
        it.write(f"ana/merge/{name}", name)
    it.run("ana/merge", MERGE)


def check_files(it: Lab) -> Facts:
    it.must("ana", "batch results detached --wait")
    yield "the --output of a detached run", it.read("ana/late/a") == "40"
    it.must("ana/merge", "batch retry merge --wait")
    files = {file.name: file.read_text() for file in (it.base / "ana/merge").iterdir()}
    yield "a retry completes a failed merge", files == {"a.twice": "aa", "b.twice": "bb"}


def make_variables(it: Lab) -> None:
    it.shell("ana", "COLOUR=green mutirao submit --key inherited --needs later --inherit-env -- printenv COLOUR")
    it.shell("ana", "COLOUR=green mutirao submit --key missing --needs later --shell sh -- 'echo $COLOUR'")


def check_variables(it: Lab) -> Facts:
    yield "a waiting job with --inherit-env", printed_by(it, "inherited") == "green\n"
    it.run("ana", f"job show --key missing --wait={PATIENCE_SECONDS}")
    reply = it.run("ana", """tool send '{"TASK":"RESULT","KEY":"missing"}'""").stdout
    yield "a waiting job that requires a variable of its terminal", '"CAUSE":"NO_ENVIRONMENT"' in reply


def make_calls(it: Lab) -> None:
    it.write("ana/calls/calls.py", CALLS)
    it.write("ana/calls/model.py", submissions.PROJECT["model.py"])
    it.write("expected/calls", it.run_calls())


def check_calls(it: Lab) -> Facts:
    # Their records are from before the observer, so they run again.
    results = it.run_calls()
    yield "update=True repeats the stored calls once", results.count("False") == 2 and it.run_calls() == results
    it.write("ana/calls/flag", "")
    yield "they rerun when a file that they looked for appears", it.run_calls().count("True") == 2


def make_slurm(it: Lab) -> None:
    pretend_slurm(it, 17)
    kinds = "--sbatch='--partition=small --cpus-per-task=1' --sbatch='--partition=large --cpus-per-task=8'"
    it.start("login", f"join {it.invitation()} --name login --slurm 1 {kinds}")
    it.must("ana", "submit --slots 8 -- true")
    it.until("an allocation", lambda: '"17"' in it.read(f"login/{STATE}/lab/slurm/allocations.json"))


def check_slurm(it: Lab) -> Facts:
    pretend_slurm(it, 18)
    it.start("login", "up")
    it.until("the next allocation", lambda: it.read("login/request-18"))
    yield "the second kind of allocation", "--partition=large" in it.read("login/request-18").split()


def archived(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    # The check may run in a namespace that has no other user.
    entry.uid = entry.gid = 0
    entry.uname = entry.gname = ""
    return None if entry.name.endswith(("/mark", "/log", "/lab/mutirao", "/lab/worker", "/__pycache__")) else entry


def make(it: Lab) -> int:
    it.start("lab", f"up {master_options('lab')} --keep-for 8760h --forward --autostart=false")
    it.await_output("lab", "member ls", "leads")
    it.must("ana", f"join {it.invitation('--client ana')}")
    for part in (make_updates, make_files, make_variables, make_calls, make_slurm):
        part(it)
    it.stop()
    with tarfile.open(HERE / "data.tar.gz", "w:gz") as tar:
        for name in ("lab", "ana", "login", "expected"):
            tar.add(it.base / name, name, filter=archived)
    print("data.tar.gz:", (HERE / "data.tar.gz").stat().st_size, "bytes")
    return 0


def check(it: Lab) -> int:
    subprocess.run(["tar", "-xzf", HERE / "data.tar.gz", "-C", it.base], check=True)
    it.start("lab", "up --has later --env REPAIRED=1")
    it.await_output("lab", "member ls", "leads")
    faults = 0
    for part in (check_updates, check_files, check_variables, check_calls, check_slurm):
        for fact, holds in part(it):
            print("ok    " if holds else "FAILED", fact, flush=True)
            faults += not holds
    print(f"{faults} faults with the data of 0.5.0")
    return 1 if faults else 0


def main(action: str, binary: str) -> int:
    os.umask(0o022)
    lab = Lab(Path(binary).absolute(), submissions.BASE)
    with submissions.locked_base():
        submissions.install_programs(binary, None)
        archive = submissions.HERE / "data.tar.gz"
        subprocess.run(["tar", "-xzf", archive, "-C", lab.base, "python/cloudpickle"], check=True)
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
