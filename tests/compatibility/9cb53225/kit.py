"""What commit 9cb53225 (0.4.0) stored and offered, tried with another binary. See ../README.md.

    python3 kit.py check BINARY      opens data.tar.gz, and compares the HTTP routes with routes.txt
    python3 kit.py make BINARY       writes data.tar.gz and routes.txt anew

Each machine is a home in a temporary directory, and listens on 127.0.0.1. Small scripts stand in for Slurm and
micromamba. `check` prints a line for each fact, and exits with 1 if one is false, or a command or a wait fails.
"""

import hashlib
import json
import re
import ssl
import subprocess
import sys
import tarfile
import tempfile
import time
import urllib.request
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from shlex import split
from typing import Any

Facts = Iterator[tuple[str, bool]]

HERE = Path(__file__).resolve().parent
PORTS = {"lab": 27981, "desk": 27982, "late": 27983}
STATE = ".local/state/mutirao"
PATIENCE_SECONDS = 120

SWEEP = "each --batch sweep --update --local --input number --output 'out/{}' 'expr $(cat number) + {} > out/{}' :::"
SECOND_STEP = "submit --wait --batch second --update --local --after sweep --take out/2 -- cat out/2"
LONG = "submit --batch long --update --local --checkpoint one --checkpoint two"
LONG_COMMAND = "-- sh -c 'cat one two || { echo unkept; echo 1 > one; echo 2 > two; sleep 600; }'"

ENVIRONMENT = "dependencies: [greet]\nvariables: {GREETED: world}\n"
ARCHIVE = "greet-1.0-0.tar.bz2"
MICROMAMBA = r"""#!/bin/sh
for word; do
    [ "$before" = --prefix ] && prefix=$word
    before=$word
done
case $1 in
info) echo "{\"package cache\": [\"$HOME/pkgs\"]}" ;;
install) cat "$HOME/solution.json" ;;
create) [ -z "$prefix" ] || { mkdir -p "$prefix" && tar -xf "${0%/*}"/pkgs/* -C "$prefix"; } ;;
shell) echo "export CONDA_PREFIX='$prefix' PATH='$prefix/bin:$PATH'" ;;
esac
"""


class Machines:
    """Runs the program in the homes below one directory. Command lines are split as a shell would."""

    def __init__(self, binary: Path, base: Path) -> None:
        self.binary = binary
        self.base = base
        self.processes: list[subprocess.Popen[bytes]] = []

    def place(self, machine: str) -> dict[str, Any]:
        home = self.base / machine
        home.mkdir(exist_ok=True)
        variables = {"PATH": f"{home}/bin:/usr/bin:/bin", "HOME": str(home), "USER": "admin"}
        return {"cwd": home, "env": variables, "stdin": subprocess.DEVNULL}

    def start(self, machine: str, line: str) -> None:
        words = [str(self.binary), *split(line), "--foreground"]
        with open(self.base / "log", "ab") as log:
            self.processes.append(subprocess.Popen(words, stdout=log, stderr=log, **self.place(machine)))

    def run(self, machine: str, line: str) -> subprocess.CompletedProcess[str]:
        words = [str(self.binary), *split(line)]
        return subprocess.run(words, capture_output=True, text=True, timeout=PATIENCE_SECONDS, **self.place(machine))

    def must(self, machine: str, line: str) -> subprocess.CompletedProcess[str]:
        done = self.run(machine, line)
        if done.returncode:
            sys.exit(f"FAILED: {line}: {done.stdout}{done.stderr}")
        return done

    def read(self, path: str) -> str:
        """The text of a file, which is empty if the file is missing."""
        file = self.base / path
        return file.read_text() if file.exists() else ""

    def write(self, path: str, text: str) -> None:
        file = self.base / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        if text.startswith("#!"):
            file.chmod(0o755)

    def invitation(self, options: str = "") -> str:
        code = re.findall(r"join \S+?/(\S+)", self.must("lab", f"invite {options}").stdout)[0]
        return f"127.0.0.1:{PORTS['lab']}/{code}"

    def until(self, what: str, has_come: Callable[[], object]) -> None:
        deadline = time.monotonic() + PATIENCE_SECONDS
        while not has_come():
            if time.monotonic() > deadline or any(process.poll() for process in self.processes):
                sys.exit(f"FAILED: {what} did not come\n{self.read('log')[-1500:]}")
            time.sleep(0.3)

    def await_output(self, machine: str, line: str, pattern: str) -> None:
        self.until(f"{pattern} in {line}", lambda: re.search(pattern, self.run(machine, line).stdout))

    def get(self, path: str) -> Any:
        token = self.read(f"lab/{STATE}/lab/client.token").strip()
        context = ssl.create_default_context(cadata=self.read(f"lab/{STATE}/lab/ca.pem"))
        # Only the nodes have the clock of the archive. This is OpenSSL's X509_V_FLAG_NO_CHECK_TIME.
        context.verify_flags |= 0x200000
        opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
        )
        opener.addheaders = [("Authorization", f"Bearer {token}")]
        with opener.open(f"https://127.0.0.1:{PORTS['lab']}{path}", timeout=PATIENCE_SECONDS) as answer:
            return json.load(answer)

    def routes(self) -> set[str]:
        paths = self.get("/openapi.json")["paths"]
        return {f"{method.upper()} {path}" for path in paths for method in paths[path] if method != "parameters"}

    def stop(self) -> None:
        while self.processes:
            process = self.processes.pop()
            process.terminate()
            process.wait(PATIENCE_SECONDS)


def master_options(name: str) -> str:
    return f"--name {name} --host 127.0.0.1 --port {PORTS[name]} --advertise 127.0.0.1:{PORTS[name]} --slots 2"


def digest(*texts: str) -> int:
    """The digest by which 0.4.0 names a path in its files."""
    chained = uuid.NAMESPACE_URL
    for text in texts:
        chained = uuid.uuid5(chained, text)
    return (chained.int >> 64) ^ (chained.int & (2**64 - 1))


def relocate(it: Machines) -> None:
    """Changes what depends on absolute paths into what 0.4.0 would have stored in the present directory."""
    old = it.read("made-in")
    new = str(it.base)
    machine = f"login/{STATE}/lab/machine.json"
    it.write(machine, it.read(machine).replace(old, new))

    [journal] = (it.base / "ana" / STATE / "saved").iterdir()
    lines = journal.read_text().replace(old, new)
    journal.write_text(lines.replace(str(digest(f"{old}/ana/out")), str(digest(f"{new}/ana/out"))))
    journal.rename(journal.with_name(hashlib.sha256(f"{new}/ana".encode()).hexdigest()[:32]))

    [solved] = (it.base / "ana" / STATE / "conda-lists").iterdir()
    key = digest(f"{new}/ana/environment.yml", ENVIRONMENT, "", "", "linux", "x86_64")
    solved.rename(solved.with_name(f"{key:016x}"))


def make_members(it: Machines) -> None:
    it.start("lab", f"up {master_options('lab')} --keep-for 8760h --env COLOUR=green --autostart=false")
    it.await_output("lab", "member ls", "leads")
    for name in ("ana", "bob"):
        it.must(name, f"join {it.invitation(f'--client {name}')}")
    it.start("away", f"join {it.invitation()} --name away --desktop --lend-slots 1 --tag attic")
    it.start("brief", f"join {it.invitation()} --name brief --end-when-idle 2")
    it.processes[-1].wait(PATIENCE_SECONDS)
    it.await_output("lab", "member ls", "attic")
    it.must("away", "down")


def check_members(it: Machines) -> Facts:
    it.await_output("lab", "member ls", "away.*ABSENT")
    members = it.must("lab", "member ls").stdout
    yield "a worker that has ended as planned is not absent", not re.search("brief.*ABSENT", members)
    yield "a stored variable", it.run("ana", "submit --wait --local -- printenv COLOUR").stdout == "green\n"
    it.start("away", "up")
    it.await_output("lab", "member ls", "attic")
    it.until("the return of the desktop", lambda: not re.search("away.*ABSENT", it.must("lab", "member ls").stdout))
    # It would run the next jobs at the lowest priority.
    it.must("away", "down")


def make_batches(it: Machines) -> None:
    for name, number in (("ana", "40"), ("bob", "70")):
        it.write(f"{name}/number", number)
        it.must(name, f"{SWEEP} 1..3")
        it.must(name, SECOND_STEP)


def check_batches(it: Machines) -> Facts:
    yield "Ana's batch", it.run("ana", "batch results second").stdout == "42\n"
    yield "Bob's batch of the same name", it.run("bob", "batch results second").stdout == "72\n"
    yield "--update keeps the stored jobs", "2 kept" in it.must("ana", f"{SWEEP} 1 2 4").stderr
    outputs = {file.name: file.read_text() for file in (it.base / "ana/out").iterdir()}
    yield "--update deletes a file that it had saved", outputs == {"1": "41\n", "2": "42\n", "4": "44\n"}
    yield "a successor depends only on the file that it took", "1 kept" in it.must("ana", SECOND_STEP).stderr


def make_jobs(it: Machines) -> None:
    it.must("ana", f"{LONG} {LONG_COMMAND}")
    job = re.findall(r"\b[0-9a-f]{8}-\d+-\d+", it.must("ana", "job ls --batch long").stdout)[0]

    def is_saved() -> bool:
        it.run("lab", f"job show {job} --output-dir latest")
        return it.read("lab/latest/two") == "2\n"

    it.until("a checkpoint", is_saved)
    it.must("ana", f"job cancel {job}")
    it.write("ana/table/row", "data\n")
    setup = "--setup 'cp number made' --setup-input number"
    it.must("ana", f"submit --key data --local --needs later --dataset table {setup} -- cat table/row made")
    # Only the client sees this path. The cause of that failure is stored, because no sentence implies it.
    it.write("ana/only-here", "data")
    it.run("ana", "submit --wait --key failed --local --attempts 1 --dataset /proc/self/cwd/only-here -- true")


def check_jobs(it: Machines) -> Facts:
    resumed = it.run("ana", f"{LONG} --wait --job-timeout 1h {LONG_COMMAND}")
    yield "an update inherits a checkpoint of two paths", resumed.stdout == "1\n2\n"
    yield "the checkpoint says what it lacks", "incomplete" in resumed.stderr
    yield "a waiting job with --dataset and --setup-input", printed_by(it, "data") == "data\n40"
    answer = it.run("ana", """tool send '{"TASK":"RESULT","KEY":"failed"}'""").stdout
    yield "the cause of a failure", '"CAUSE":"NO_DATASET"' in answer


def printed_by(it: Machines, key: str) -> str:
    return str(json.loads(it.must("ana", f"job show --key {key} --wait={PATIENCE_SECONDS}").stdout)["STDOUT"])


def make_conda(it: Machines) -> None:
    it.write("ana/pkgs/greet", '#!/bin/sh\necho "hello $GREETED"\n')
    archive = it.base / "ana/pkgs" / ARCHIVE
    # It is not compressed, so that the check needs no bzip2.
    with tarfile.open(archive, "w") as tar:
        tar.add(archive.with_name("greet"), "bin/greet")
    content = archive.read_bytes()
    package = {"name": "greet", "version": "1.0", "build": "0", "fn": ARCHIVE, "subdir": "noarch"}
    link = {**package, "size": len(content), "sha256": hashlib.sha256(content).hexdigest()}
    it.write("ana/solution.json", json.dumps({"actions": {"LINK": [link]}}))
    it.write("ana/bin/micromamba", MICROMAMBA)
    it.write("ana/environment.yml", ENVIRONMENT)
    it.must("ana", "submit --key conda --local --needs later --conda environment.yml -- greet")
    # From now on, solving fails.
    (it.base / "ana/solution.json").unlink()


def check_conda(it: Machines) -> Facts:
    yield "a waiting job with a conda environment", printed_by(it, "conda") == "hello world\n"
    yield "the solved list", "greet" in it.run("ana", "tool conda environment.yml").stdout


def make_circle(it: Machines) -> None:
    invitation = it.invitation("--circle physics --uses 2 --ttl 8760h")
    it.write("circle-invitation", invitation)
    it.start("desk", f"join {invitation} {master_options('desk')} --lend-slots 1 --trust-circle physics")
    it.await_output("lab", "member ls", "desk@physics.*ALIVE")


def check_circle(it: Machines) -> Facts:
    it.start("desk", "up")
    it.await_output("lab", "member ls", "desk@physics.*ALIVE")
    it.start("late", f"join {it.read('circle-invitation')} {master_options('late')}")
    it.await_output("desk", "member ls", "late@physics.*ALIVE")
    yield "a circle takes a lab with a stored invitation", "desk@physics" in it.run("late", "invite --list").stdout


def pretend_slurm(it: Machines, allocation: int) -> None:
    """This Slurm lets one allocation wait for ever. It cannot cancel it, so the allocation outlasts a stop."""
    request = f'"$HOME/request-{allocation}"'
    lines = {
        "sbatch": f'case "$*" in *--test-only*) ;; *) echo "$*" > {request}; echo {allocation} ;; esac',
        "squeue": f"[ ! -e {request} ] || echo '{allocation}|PENDING|2:00:00|Priority'",
        "scancel": "exit 1",
    }
    for name, line in lines.items():
        it.write(f"login/bin/{name}", f"#!/bin/sh\n{line}\n")


def make_slurm(it: Machines) -> None:
    pretend_slurm(it, 17)
    it.start("login", f"join {it.invitation()} --name login --has cluster --slurm 1 --sbatch=--partition=short")
    it.must("ana", "submit --local --needs cluster -- true")
    it.until("an allocation", lambda: '"17"' in it.read(f"login/{STATE}/lab/slurm/allocations.json"))


def check_slurm(it: Machines) -> Facts:
    # Slurm no longer lists allocation 17, so only the stored state can lead to its output.
    pretend_slurm(it, 18)
    it.write(f"login/{STATE}/lab/slurm/17.out", "last words")
    it.start("login", "up")
    it.until("the next allocation", lambda: it.read("login/request-18"))
    yield "a stored allocation", it.read(f"login/{STATE}/lab/slurm/failed.out") == "last words"
    job_name = re.findall(r"--job-name=\S+", it.read("login/request-17"))[0]
    words = it.read("login/request-18").split()
    yield "the job name and the options of allocations", job_name in words and "--partition=short" in words


def check_routes(it: Machines) -> Facts:
    gone = set((HERE / "routes.txt").read_text().splitlines()) - it.routes()
    yield f"HTTP routes {sorted(gone) or ''}", not gone


def check_backup(it: Machines) -> Facts:
    it.stop()
    lab = it.base / "lab" / STATE / "lab"
    lost = lab.rename(it.base / "lost")
    lab.mkdir(mode=0o700)
    # Without these two files, the restore would start the lab in the background, and with today's clock.
    for name in ("card.json", "machine.json"):
        (lost / name).rename(lab / name)
    it.must("lab", "admin restore ../lab.tar")
    it.start("lab", "up")
    it.await_output("lab", "member ls", "leads")
    yield "the credentials and jobs in a backup", it.run("bob", "batch results second").stdout == "72\n"
    yield "the circle in a backup", "desk@physics" in it.run("lab", "invite --list").stdout


def make(it: Machines) -> int:
    for part in (make_members, make_batches, make_jobs, make_conda, make_circle, make_slurm):
        part(it)
    it.must("lab", "admin backup ../lab.tar")
    (HERE / "routes.txt").write_text("\n".join(sorted(it.routes())) + "\n")
    it.stop()
    it.write("made-in", str(it.base))

    def lasting(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
        # The check may run in a namespace that has no other user.
        entry.uid = entry.gid = 0
        entry.uname = entry.gname = ""
        return None if entry.name.endswith(("/mark", "/log", "/lab/mutirao")) else entry

    with tarfile.open(HERE / "data.tar.gz", "w:gz") as tar:
        tar.add(it.base, ".", filter=lasting)
    print("data.tar.gz:", (HERE / "data.tar.gz").stat().st_size, "bytes")
    return 0


def check(it: Machines) -> int:
    subprocess.run(["tar", "-xzf", HERE / "data.tar.gz", "-C", it.base], check=True)
    relocate(it)
    it.start("lab", "up --has later")
    it.await_output("lab", "member ls", "leads")
    faults = 0
    of_jobs = (check_batches, check_jobs, check_conda)
    for part in (check_members, *of_jobs, check_circle, check_slurm, check_routes, check_backup):
        for fact, holds in part(it):
            print("ok    " if holds else "FAILED", fact, flush=True)
            faults += not holds
    print(f"{faults} faults with data and routes of 0.4.0")
    return 1 if faults else 0


if __name__ == "__main__":
    if len(sys.argv) != 3 or sys.argv[1] not in ("make", "check"):
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory(prefix="compat-") as folder:
        machines = Machines(Path(sys.argv[2]).absolute(), Path(folder).resolve())
        try:
            sys.exit({"make": make, "check": check}[sys.argv[1]](machines))
        finally:
            machines.stop()
