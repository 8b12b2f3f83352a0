"""Runs the commands of examples/study/README.md across three labs, and compares the files with those of its plain loop.

Each lab has an ordinary account, a host name and a network namespace, which reaches only the other two. So the packages
are downloaded beforehand, into the cache of lab-1. It needs Linux, root, iproute2, micromamba, and 5 GB in $TMPDIR.
Guests get only spare time, so the machine must be idle.

In the labs, both scripts get a last line that stops their process until this test continues it. The test thus sees
every run, and can keep a quick lab from finishing the sweep while the others still install.

Exit code: 0 if each lab has run jobs, the guests were confined, the files are equal, and later runs have repeated only
what was edited.
"""

import argparse
import contextlib
import csv
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import NamedTuple

sys.path.append(os.path.join(os.path.dirname(__file__), "../benches/support"))

from harness import ISOLATE

SCRIPT = Path(__file__).resolve()
EXAMPLE = SCRIPT.parent.parent / "examples/study"
ACCOUNTS = {"lab-1": 61021, "lab-2": 61022, "lab-3": 61023}
LENDERS = {"lab-2", "lab-3"}
STUDY = Path("lab-1/study")
PLAIN = Path("plain")
SCRIPTS = ["fit.py", "report.py"]
OUTPUTS = ["results.jsonl", "report.md", "errors.png"]
LAST_LINE = "import signal; signal.raise_signal(signal.SIGSTOP)\n"
# The time limit for a command, in seconds.
PATIENCE = 600


class Run(NamedTuple):
    lab: str
    script: str
    is_confined: bool


def shell(lines: str, directory: Path = Path()) -> None:
    subprocess.run(["sh", "-ec", lines], cwd=directory, check=True, timeout=PATIENCE)


def block(heading: str) -> list[str]:
    """The lines of the first block under this heading of the README."""
    section = (EXAMPLE / "README.md").read_text().split(f"## {heading}\n")[1]
    return section.split("```")[1].splitlines()[1:]


def prepare(program: Path) -> None:
    """Makes the home directories, and does all that needs a network, including the plain loop."""
    Path("bin").mkdir()
    shutil.copy(program, "bin/mutirao")
    for copy in (PLAIN, STUDY):
        shutil.copytree(EXAMPLE, copy, ignore=shutil.ignore_patterns("env", *OUTPUTS))
    for name in SCRIPTS:
        (STUDY / name).write_text((EXAMPLE / name).read_text() + LAST_LINE)
    shell("\n".join(block("Compare with a plain loop")), PLAIN)
    directories = 'XDG_CACHE_HOME="$PWD/cache" XDG_STATE_HOME="$PWD/lab-1/.local/state"'
    shell(f"{directories} bin/mutirao tool conda {STUDY}/environment.yml >/dev/null")
    # A copy, so that chown cannot reach micromamba's own files through hard links.
    shell("cp -a cache lab-1/.cache; chmod 755 . bin bin/mutirao")
    for lab, account in ACCOUNTS.items():
        shell(f"mkdir -p {lab}; chown -R {account}:{account} {lab}; chmod 700 {lab} {PLAIN} cache")


def connect_machines() -> None:
    shell("""
        echo 127.0.0.1 localhost >hosts
        chmod 644 hosts
        mount --bind hosts /etc/hosts
        mount -t tmpfs none /run
        ip link add switch up type bridge
    """)
    for number, lab in enumerate(ACCOUNTS, 1):
        shell(f"""
            echo 10.77.0.{number} {lab} >>hosts
            ip netns add {lab}
            ip link add {lab} up master switch type veth peer name cable netns {lab}
            ip -n {lab} address add 10.77.0.{number}/24 dev cable
            ip -n {lab} link set cable up
            ip -n {lab} link set lo up
        """)


def command_for(line: str) -> list[str]:
    """The command that runs a line such as `lab-2$ ls` in that lab's account."""
    lab, typed = line.split("$ ", 1)
    return [
        *["nsenter", f"--net=/run/netns/{lab}", "unshare", "--uts", "sh", "-ec", 'hostname "$0"; exec "$@"', lab],
        *["setpriv", f"--reuid={ACCOUNTS[lab]}", f"--regid={ACCOUNTS[lab]}", "--clear-groups"],
        *["env", "-i", f"--chdir={STUDY if lab == 'lab-1' else lab}", "USER=owner", f"HOME={Path(lab).absolute()}"],
        *[f"PATH={Path('bin').absolute()}:/usr/bin:/bin", "NODE_AUTOSTART=false"],
        # A lab must not take the jobs of the other two for programs of its owner.
        *[f"MUTIRAO_CPU_TIMES={os.devnull}", "sh", "-ec", typed],
    ]


def output_of(line: str) -> str:
    return subprocess.check_output(command_for(line), text=True, timeout=PATIENCE)


def start_labs() -> None:
    code = ""
    for line in block("Start the labs"):
        print(line)
        printed = output_of(line.replace("...", code))
        if "mutirao invite" in line:
            code = printed.strip().rpartition("/")[2]


def status_of(process: Path) -> dict[str, list[str]]:
    return {name.rstrip(":"): values for name, *values in map(str.split, (process / "status").read_text().splitlines())}


def stopped_runs() -> dict[int, Run]:
    """The scripts that have reached their last line, by their process id."""
    labs = {str(account): lab for lab, account in ACCOUNTS.items()}
    own_filters = status_of(Path("/proc/self"))["Seccomp_filters"]
    runs = {}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            status = status_of(process)
            if status["State"][0] == "T" and status["Name"] == ["python"]:
                lab = labs[status["Uid"][0]]
                python = (process / "exe").readlink()
                assert python.is_relative_to(Path(lab).absolute()), f"{lab} has not installed {python} itself"
                script = (process / "cmdline").read_text().split("\0")[1]
                runs[int(process.name)] = Run(lab, script, status["Seccomp_filters"] != own_filters)
    return runs


def labs_that_may_finish(started: set[str]) -> set[str]:
    """Makes sure that each lab delivers a result of the sweep, given the labs in which a job has run."""
    if started != set(ACCOUNTS):
        return set()
    # lab-1 stays full until the lenders have delivered. A free slot would repeat a guest's job, and might overtake it.
    done = output_of("lab-1$ mutirao job ls --batch sweep --status OK")
    return started if all(f"{lab}-worker" in done for lab in LENDERS) else LENDERS


def follow(heading: str, needs_all_labs: bool = False) -> Counter[str]:
    """Types a block of the README, and counts the runs of each script."""
    runs: dict[int, Run] = {}
    released = set() if needs_all_labs else set(ACCOUNTS)
    for line in block(heading):
        print(line)
        command = subprocess.Popen(command_for(line))
        deadline = time.monotonic() + PATIENCE
        while command.poll() is None:
            assert time.monotonic() < deadline, f"`{line}` has not ended; the runs so far: {runs}"
            stopped = stopped_runs()
            runs.update(stopped)
            if released != set(ACCOUNTS):
                released = labs_that_may_finish({run.lab for run in runs.values()})
            for process, run in stopped.items():
                if run.lab in released:
                    # An attempt is killed when another one has overtaken it.
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(process, signal.SIGCONT)
            time.sleep(0.5)
        assert command.returncode == 0, f"`{line}` has failed"
    assert all(run.is_confined for run in runs.values() if run.lab in LENDERS), f"a guest was not confined: {runs}"
    return Counter(run.script for run in runs.values())


def compare_with_plain_loop() -> None:
    for name in OUTPUTS:
        shell(f"diff {PLAIN / name} {STUDY / name}")


def check_study() -> None:
    jobs = len((PLAIN / "results.jsonl").read_text().splitlines())
    runs = follow("Run the study", needs_all_labs=True)
    assert runs["fit.py"] >= jobs and runs["report.py"], f"the first run has made only {runs}"
    compare_with_plain_loop()
    workers = Counter(row["worker"] for row in csv.DictReader((STUDY / "sweep.csv").read_text().splitlines()))
    assert all(any(worker.startswith(lab) for worker in workers) for lab in ACCOUNTS), f"a lab is missing: {workers}"

    runs = follow("Run the study")
    assert not runs, f"the second run has repeated {runs}"
    compare_with_plain_loop()

    runs = follow("Edit and run again")
    assert runs == {"report.py": 1}, f"the edit of the report has repeated {runs}"
    (PLAIN / "report.py").write_text((STUDY / "report.py").read_text().removesuffix(LAST_LINE))
    shell(block("Compare with a plain loop")[-1], PLAIN)
    compare_with_plain_loop()
    print((STUDY / "report.md").read_text())
    print(f"The results, the report and the plot are those of the plain loop. Jobs by worker: {dict(workers)}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", type=Path, help="the path of mutirao")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    program = arguments.program.resolve()
    if os.geteuid() != 0 or not program.is_file():
        parser.error("it needs root, and the path of the program")
    if arguments.isolated:
        # A lab has a slot for each core. With many cores, lab-1 would need no help.
        os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:2])
        connect_machines()
        start_labs()
        check_study()
        return 0
    with tempfile.TemporaryDirectory() as work:
        os.chdir(work)
        prepare(program)
        # A user namespace would have only one account.
        isolate = [word for word in ISOLATE if word != "--map-root-user"]
        # As the first process, the shell collects the nodes that have ended.
        isolated = [*isolate, "sh", "-c", '"$@"; exit', "sh", sys.executable, "-u", str(SCRIPT)]
        code = subprocess.call([*isolated, str(program), "--isolated"], stdin=subprocess.DEVNULL)
        if code != 0:
            shell("tail -n 30 lab-*/.local/state/mutirao/lab/log || true")
        return code


if __name__ == "__main__":
    sys.exit(main())
