"""What commit b9a1b22d (0.4.0) sent for each way of submitting, tried with another binary. See ../../README.md.

    python3 kit.py check BINARY [PROGRAM]    compares with cases.txt, and repeats the cases that data.tar.gz has
    python3 kit.py make BINARY PROGRAM       writes the expected lines of cases.txt, and data.tar.gz, anew

PROGRAM is library.rs, compiled. Without it, the case `library` is left out. It uses this checkout's Python package.
It needs Python 3.11 on Linux for x86-64, because identities depend on both. `check` prints a line for each fact, and
exits with 1 if one is false, or a command or a wait fails.
"""

import base64
import contextlib
import difflib
import fcntl
import hashlib
import importlib.metadata
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
PACKAGE = HERE.parents[3] / "python" / "mutirao"
# Parameters and identities depend on the paths of the working directory, the home and Python, so these are fixed.
BASE = Path("/tmp/mutirao-b9a1b22d")
PORT = 27984
PATIENCE_SECONDS = 120
FILE_TIME = 1_700_000_000

# The cases whose commands ran in a shared directory. Nothing has observed them, so an update runs them again.
IN_SHARED_DIRECTORY = """python-client-each submit-words submit-detached submit-shell-line submit-shell-words
    submit-params submit-params-changed submit-env submit-limits submit-no-time-limit submit-dataset-in-place
    submit-conda each-lists each-lines each-null each-csv each-workdir each-workdir-of-worker each-setup each-conda
    file-lines file-array file-conda library"""

# The fields of a job that are compared, in addition to PARAMS.
FIELDS = (
    "SERVICE METHOD IDENTITY ROW PRIORITY QUEUE TIMEOUT_MS RETRY_ON_EXIT COPIES LOCAL SLOTS MEMORY NEEDS TREE AFTER "
    "AFTER_ANY TAKE CHECKPOINT STOP_WITHIN_MS"
)

VARIABLES = {
    "PATH": f"{BASE}/bin:/usr/bin:/bin",
    "HOME": f"{BASE}/home",
    "TMPDIR": f"{BASE}/tmp",
    "USER": "ana",
    # The worker must not give way to other programs on this machine.
    "MUTIRAO_CPU_TIMES": os.devnull,
}

# What each case finds in its working directory, in addition to calls.py.
PROJECT = {
    "number": "40\n",
    "runs/a.csv": "first\n",
    "runs/b.csv": "second\n",
    "runs/debug.log": "noise\n",
    "table/row": "data\n",
    "job.sh": "#!/bin/sh\necho script\n",
    "points.csv": 'rate,label\n0.5,"a b"\n-1,é\n',
    "environment.yml": "dependencies: [greet]\nvariables: {GREETED: world}\n",
    "model.py": "def double(number):\n    return 2 * number\n",
}

# The stand-in for micromamba always chooses these packages. The archive of each is simply its program.
PACKAGES = {
    "greet-1.0-0.tar.bz2": '#!/bin/sh\necho "hello $GREETED"\n',
    "python-3.11.0-0.tar.bz2": f'#!/bin/sh\nexec {BASE}/bin/python3 "$@"\n',
}
MICROMAMBA = r"""#!/bin/sh
for word; do
    [ "$before" = --prefix ] && prefix=$word
    before=$word
done
case $1 in
info) echo "{\"package cache\": [\"$HOME/pkgs\"]}" ;;
install) cat "$HOME/solution.json" ;;
create)
    [ -n "$prefix" ] || exit 0
    for archive in "${0%/*}"/pkgs/*; do
        name=${archive##*/}
        install -D "$archive" "$prefix/bin/${name%%-*}"
    done
    ;;
shell) echo "export CONDA_PREFIX='$prefix' PATH='$prefix/bin:$PATH'" ;;
esac
"""

# The functions that cases may use.
PRELUDE = rf"""
calls() {{ PYTHONPATH={BASE}/python python3 -S calls.py "$@"; }}
send() {{ exec 3<>/dev/tcp/127.0.0.1/{PORT}; printf %s "$1" >&3; head -n 1 <&3 | grep -q OK; }}
line() {{ send "$1"$'\n'; }}
post() {{
    local head='POST %s HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\nContent-Length: %s\r\n\r\n'
    send "$(printf "$head%s" "$1" "${{#2}}" "$2")"
}}
# Waits first, because `results --wait` would print running jobs in the order in which they finish.
results() {{ mutirao batch show --wait "$BATCH" >/dev/null && mutirao batch results "$BATCH"; }}
"""

# The identity of a new job has a keyed digest of the terminal's variables, of which 0.4.0 passed none. Stored jobs must
# be kept without this option.
WITHOUT_VARIABLES = """
export WITHOUT_VARIABLES=1
mutirao() {
    case $1 in
    each | submit) command mutirao "$1" --inherit-env=false "${@:2}" ;;
    *) command mutirao "$@" ;;
    esac
}
"""


@dataclass
class Case:
    """A section of cases.txt. Its name is that of its batch, and of its working directory."""

    name: str
    # How data.tar.gz has its jobs: "finished", "waiting", or "" for not at all.
    stored: str
    commands: list[str] = field(default_factory=list)
    expected: list[str] = field(default_factory=list)

    def text(self) -> str:
        title = f"== {self.name} {self.stored}".rstrip()
        return "\n".join([title, *(f"$ {command}" for command in self.commands), *self.expected]) + "\n"


def read_cases() -> tuple[str, list[Case]]:
    """The introduction of cases.txt, and its cases."""
    introduction, *sections = (HERE / "cases.txt").read_text("utf-8").split("\n== ")
    cases = []
    for section in sections:
        title, *lines = section.rstrip("\n").split("\n")
        name, _, stored = title.partition(" ")
        commands = [line[2:] for line in lines if line.startswith("$ ")]
        cases.append(Case(name, stored, commands, lines[len(commands) :]))
    return introduction, cases


@contextlib.contextmanager
def locked_base() -> Iterator[None]:
    """Waits for other runs, and provides BASE as an empty directory."""
    lock = os.open(BASE.parent, os.O_RDONLY)
    fcntl.flock(lock, fcntl.LOCK_EX)
    # A run that was killed may have left it.
    shutil.rmtree(BASE, ignore_errors=True)
    BASE.mkdir(mode=0o700)
    try:
        yield
    finally:
        remove(BASE)
        os.close(lock)


def remove(directory: Path) -> None:
    # A worker makes the directories of datasets read-only.
    subprocess.run(["chmod", "-R", "u+w", directory], check=True)
    shutil.rmtree(directory)


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, "utf-8")
    path.chmod(0o755 if text.startswith("#!") else 0o644)
    os.utime(path, (FILE_TIME, FILE_TIME))


def install_programs(binary: str, library_program: str | None) -> None:
    write(BASE / "bin/micromamba", MICROMAMBA)
    programs = {"mutirao": binary, "python3": os.path.realpath(sys.executable), "library": library_program}
    for name, path in programs.items():
        if path:
            (BASE / "bin" / name).symlink_to(os.path.abspath(path))
    shutil.copytree(PACKAGE, BASE / "python/mutirao", ignore=shutil.ignore_patterns("__pycache__"))
    (BASE / "tmp").mkdir()
    (BASE / "without-bash").mkdir()
    for program in Path("/usr/bin").iterdir():
        if program.name != "bash":
            (BASE / "without-bash" / program.name).symlink_to(program)


def make_home(cases: list[Case]) -> None:
    for case in cases:
        for name, text in {**PROJECT, "calls.py": (HERE / "calls.py").read_text("utf-8")}.items():
            write(BASE / "home" / case.name / name, text)
    links = []
    for file, content in PACKAGES.items():
        write(BASE / "home/pkgs" / file, content)
        name, version, _ = file.split("-")
        package = {"name": name, "version": version, "build": "0", "fn": file, "subdir": "noarch"}
        links.append({**package, "size": len(content), "sha256": hashlib.sha256(content.encode()).hexdigest()})
    write(BASE / "home/solution.json", json.dumps({"actions": {"LINK": links}}))


def ask(request: dict[str, Any]) -> str:
    with socket.create_connection(("127.0.0.1", PORT), PATIENCE_SECONDS) as link:
        link.sendall(json.dumps(request).encode() + b"\n")
        with link.makefile(encoding="utf-8") as lines:
            return lines.readline()


def has_worker() -> bool:
    try:
        return '"CONDA":true' in ask({"TASK": "WORKERS"})
    except ConnectionError:
        return False


@contextlib.contextmanager
def cluster(state: str, worker_has: str, cases: list[Case]) -> Iterator[None]:
    """Runs a master with this state directory, and a worker. The client has a new home with a project for each case."""
    # Stored calls start as soon as the worker is there, and need their projects.
    make_home(cases)
    lines = [
        f"master --port {PORT} --data-dir {state} --keep-for 8760h --cpu-threshold 0 --durability os",
        f"worker --master 127.0.0.1:{PORT} --port 0 --data-dir worker --allow-exec --slots 6 --has {worker_has}",
    ]
    processes = []
    with open(BASE / "log", "w") as log:
        try:
            for line in lines:
                words = ["mutirao", *line.split()]
                streams: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
                processes.append(subprocess.Popen(words, cwd=BASE, env=VARIABLES, **streams))
            deadline = time.monotonic() + PATIENCE_SECONDS
            while not has_worker():
                if time.monotonic() > deadline or any(process.poll() for process in processes):
                    sys.exit(f"FAILED: the nodes did not start\n{(BASE / 'log').read_text()[-1500:]}")
                time.sleep(0.1)
            yield
        finally:
            for process in reversed(processes):
                process.terminate()
                process.wait(PATIENCE_SECONDS)
    remove(BASE / "home")
    remove(BASE / "worker")


def run(case: Case, leaves_calls: bool = False, is_new: bool = False) -> list[str]:
    """Runs the commands in their project. Returns what they print, and their errors if they fail."""
    directory = BASE / "home" / case.name
    variables = {
        **VARIABLES,
        "NODE_TO": f"127.0.0.1:{PORT}",
        "BATCH": case.name,
        "UPDATE": f"--batch {case.name} --update",
        "LEAVE_CALLS": "1" if leaves_calls else "",
    }
    if not has_calls(case):
        # The default shell of 0.4.0 was sh, which today is that of a user without bash.
        variables["PATH"] = f"{BASE}/bin:{BASE}/without-bash"
    script = "\n".join([PRELUDE, WITHOUT_VARIABLES if is_new else "", *case.commands])
    words = ["timeout", str(PATIENCE_SECONDS), "/bin/bash", "-eo", "pipefail", "-c", script]
    done = subprocess.run(words, cwd=directory, env=variables, input="", capture_output=True, encoding="utf-8")
    printed = [f"> {line}".rstrip() for line in done.stdout.splitlines()]
    return [*printed, f"exit code {done.returncode}", *done.stderr.splitlines()] if done.returncode else printed


def jobs_of(case: Case) -> list[dict[str, Any]]:
    jobs: list[dict[str, Any]] = json.loads(ask({"TASK": "RECORDS", "BATCH": case.name}))["JOBS"]
    return jobs


def exact_params(job_id: str) -> str:
    answer = ask({"TASK": "RECORDS", "JOB_ID": job_id})
    _, found, rest = answer.partition('"PARAMS":')
    return rest[: json.JSONDecoder().raw_decode(rest)[1]] if found else "null"


def directory_in(request: str) -> str:
    """The only part of a call's request that workers read: a short string after the header of the pickle."""
    pickled = base64.b64decode(request)
    return pickled[13 : 13 + pickled[12]].decode() if pickled[11] == 0x8C else "no directory"


def without_chance(params: str) -> str:
    """Masks what differs between two runs of a Python program. The parameters of all other jobs stay as they are."""
    if '"resident":{"key":' not in params:
        return params
    # Workers of 0.4.0 ignore these later members, and they are no part of an identity.
    params = re.sub(r',"caller_dir":"[^"]*"', "", params)
    params = re.sub(r',"caller_id":\{[^}]*\}', "", params)
    params = re.sub(r'"key":"[0-9a-f]{16}"', '"key":"<random>"', params)
    params = re.sub(r'"run":"[0-9a-f]{32}"', '"run":"<digest of the kit>"', params)
    params = re.sub(rf'(?<="while_exists":"{BASE}/tmp/)[^"]+', "<random>", params)
    return re.sub(r'(?<="request":")[^"]+', lambda found: f"<pickle, from {directory_in(found[0])}>", params)


def has_calls(case: Case) -> bool:
    return any('"resident":{"key":' in line for line in case.expected)


def finished_calls(case: Case) -> set[str]:
    """Waits for the stored calls of a case, and returns the ids of those that have succeeded."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    while any(job["STATUS"] in ("QUEUED", "RUNNING") for job in jobs_of(case)) and time.monotonic() < deadline:
        time.sleep(0.1)
    return {job["JOB_ID"] for job in jobs_of(case) if job["STATUS"] == "OK"}


def without_call_digests(lines: list[str]) -> list[str]:
    """In 0.4.0 they covered all installed packages, including this one, so no upgrade could keep them."""
    return [re.sub(r'(?<=IDENTITY="\w{8}-)\w{32}(?=-\d)', "<digest of the call>", line) for line in lines]


def observe(case: Case, is_new: bool) -> list[str]:
    """Runs a case, and returns the lines that cases.txt must have for it."""
    earlier = finished_calls(case) if has_calls(case) else set()
    printed = run(case, is_new=is_new)
    jobs = []
    for job in jobs_of(case):
        if job["JOB_ID"] in earlier:
            continue
        fields = (f"{name}={json.dumps(job[name], separators=(',', ':'))}" for name in FIELDS.split() if name in job)
        jobs.append((f"PARAMS {without_chance(exact_params(job['JOB_ID']))}", "       " + " ".join(fields)))
    # Jobs with files may overtake each other on their way to the master.
    return printed + [line for job in sorted(jobs) for line in job]


def observe_all(cases: list[Case], is_new: bool = False) -> list[list[str]]:
    with ThreadPoolExecutor(4) as pool:
        return list(pool.map(lambda case: observe(case, is_new), cases))


def attempts_of(case: Case) -> dict[str, int]:
    """The attempt of each job, by its id. Waiting jobs count as 0, because a restart makes their numbers jump."""
    return {job["JOB_ID"]: 0 if case.stored == "waiting" else job["ATTEMPT"] for job in jobs_of(case)}


def store(cases: list[Case]) -> dict[str, dict[str, int]]:
    """Fills the state of a master. Returns `attempts_of` each case."""
    attempts = {}
    with cluster("stored", "licence=2", cases):
        for case in cases:
            is_waiting = case.stored == "waiting"
            printed = run(case, leaves_calls=is_waiting)
            statuses = {job["STATUS"] for job in jobs_of(case)}
            if statuses != {"QUEUED" if is_waiting else "OK"}:
                sys.exit(f"FAILED: {case.name} has jobs that are {statuses}: {printed}")
            attempts[case.name] = attempts_of(case)
    return attempts


def copy_cloudpickle() -> None:
    """The archive has the installed cloudpickle with its licence, so that the check needs no package."""
    for file in importlib.metadata.files("cloudpickle") or ():
        if file.suffix == ".py" or file.name == "LICENSE":
            write(BASE / "python/cloudpickle" / file.name, file.read_text())


def make(introduction: str, cases: list[Case]) -> int:
    copy_cloudpickle()
    with cluster("new", "licence=2,later", cases):
        for case, lines in zip(cases, observe_all(cases), strict=True):
            if any(line.startswith("exit code") for line in lines):
                sys.exit("\n".join([f"FAILED: {case.name}", *lines]))
            case.expected = lines
    (HERE / "cases.txt").write_text("\n".join([introduction, *map(Case.text, cases)]), "utf-8")
    (BASE / "attempts.json").write_text(json.dumps(store([case for case in cases if case.stored]), indent=1))

    def lasting(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
        # The check may run in a namespace that has no other user.
        entry.uid = entry.gid = 0
        entry.uname = entry.gname = ""
        return None if entry.name.endswith(("/mark", "/__pycache__")) else entry

    with tarfile.open(HERE / "data.tar.gz", "w:gz") as tar:
        for name in ("attempts.json", "stored", "python/cloudpickle"):
            tar.add(BASE / name, name, filter=lasting)
    print("data.tar.gz:", (HERE / "data.tar.gz").stat().st_size, "bytes")
    return 0


def without_ignored_fields(line: str) -> str:
    """A line of 0.4.0 without `TREE` and the needs `mutirao-*`, which have no effect."""

    def others(found: re.Match[str]) -> str:
        names = [name for name in json.loads(found[1]) if not name.startswith("mutirao-")]
        return f" NEEDS={json.dumps(names, separators=(',', ':'))}" if names else ""

    return re.sub(r" NEEDS=(\[[^]]*\])", others, line.replace(" TREE=true", ""))


def without_settings_digests(lines: list[str], stored: list[str]) -> list[str]:
    """Masks the fourth part of an identity, the digest of its limits, where that of 0.4.0 covered such a need."""
    # The master added that of checkpoints itself.
    changed = {at for at, line in enumerate(stored) if re.search(r' NEEDS=\[[^]]*"mutirao-(?!checkpoints")', line)}
    pattern = r'(IDENTITY="(?:\w+-){3})\w+'
    return [re.sub(pattern, r"\1<limits>", line) if at in changed else line for at, line in enumerate(lines)]


def without_default_directory(case: Case, found: list[str]) -> tuple[list[str], list[str]]:
    """The stored and the found lines. A new job of `submit` names the current directory, which changes its identity."""
    here = f',"dir":"{BASE}/home/{case.name}"'
    if not case.name.startswith("submit-") or not any(here in line for line in found):
        return case.expected, found

    def masked(line: str) -> str:
        line = line.replace(here, "").replace(',"dir":"."', "")
        return re.sub(r'(IDENTITY="\w+-)\w+', r"\1command", line)

    return list(map(masked, case.expected)), list(map(masked, found))


def holds(fact: str, stored: list[str], found: list[str]) -> bool:
    expected = without_call_digests(without_settings_digests(list(map(without_ignored_fields, stored)), stored))
    # Stored jobs still show their `TREE`.
    found = [line.replace(" TREE=true", "") for line in found]
    found = without_call_digests(without_settings_digests(found, stored))
    print("ok    " if found == expected else "FAILED", fact, flush=True)
    for line in difflib.unified_diff(expected, found, "0.4.0", "now", lineterm=""):
        print("  ", line)
    return found == expected


def check(cases: list[Case]) -> int:
    subprocess.run(["tar", "-xzf", HERE / "data.tar.gz", "-C", BASE], check=True)
    attempts = json.loads((BASE / "attempts.json").read_text())
    faults = 0
    with cluster("new", "licence=2,later", cases):
        for case, lines in zip(cases, observe_all(cases, is_new=True), strict=True):
            faults += not holds(f"{case.name} submits the same jobs", *without_default_directory(case, lines))
    stored = [case for case in cases if case.stored]
    with cluster("stored", "licence=2,later", stored):
        for case, lines in zip(stored, observe_all(stored), strict=True):
            if case.name in IN_SHARED_DIRECTORY.split():
                both = (case.expected, lines)
                printed = [[line for line in it if not line.startswith(("PARAMS", " "))] for it in both]
                faults += not holds(f"{case.name} prints the same from new jobs", *printed)
                continue
            # A job that was replaced has another id, and one that has run again has another attempt.
            expected = [*case.expected, str(attempts[case.name])]
            kept = {job: nth for job, nth in attempts_of(case).items() if job in attempts[case.name]}
            found = [*lines, str(kept)]
            faults += not holds(f"{case.name} keeps its {case.stored} jobs", expected, found)
    print(f"{faults} faults with submissions of 0.4.0")
    return 1 if faults else 0


def main(action: str, binary: str, library_program: str | None = None) -> int:
    introduction, cases = read_cases()
    if not library_program:
        print("The case `library` is left out, because no PROGRAM is given.")
        cases = [case for case in cases if case.name != "library"]
    os.umask(0o022)
    with locked_base():
        install_programs(binary, library_program)
        return make(introduction, cases) if action == "make" else check(cases)


if __name__ == "__main__":
    if (*sys.argv[1:2], len(sys.argv)) not in (("check", 3), ("check", 4), ("make", 4)):
        sys.exit(__doc__)
    if sys.version_info[:2] != (3, 11):
        sys.exit("FAILED: the stored calls are pickles of Python 3.11; run this kit with that version")
    sys.exit(main(*sys.argv[1:]))
