"""Secrets stay with their owner, whichever way the jobs are submitted, and whoever else uses the lab or the machine.

The owner is the account of the test. The others are real accounts, so the test needs root.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from nodes import PATIENCE, free_port, until

pytest.importorskip("snakemake")
pytestmark = pytest.mark.skipif(os.name == "nt" or os.geteuid() != 0, reason="needs root, to use other accounts")

PLANTED = re.compile(rb"PLANTED-\w+|mutirao-backup\.json")
NODE_OPTIONS = "--host 127.0.0.1 --autostart=false --slots 1 --grace 1"

PROJECT = {
    ".gitignore": ".env\npatients.csv\n*.tar\n",
    ".env": "KEY=PLANTED-dotenv\n",
    "patients.csv": "PLANTED-patient\n",
    "show.sh": "cat .env patients.csv; echo $API_KEY\n",
    "jobs.json": json.dumps({"SERVICE": "shell", "PARAMS": {"line": "sh show.sh"}}) + "\n",
    "Makefile": "made.txt:\n\tsh show.sh > $@\n",
    "Snakefile": "rule copy:\n    input: 'patients.csv'\n    output: 'copy.txt'\n    shell: 'cat {input} > {output}'\n",
    "calls.py": """
import mutirao, os
PASSWORD = "PLANTED-global"
def read(name):
    return open(name).read() + PASSWORD + os.environ["API_KEY"]
with mutirao.Executor(input=["."], env={"API_KEY": "PLANTED-python"}) as pool:
    print(pool.submit(read, ".env").result())
""",
    "plain.py": "import mutirao\nprint(mutirao.Executor().submit(str, 'PLANTED-argument').result())\n",
}

# Each submits one job, and prints a secret that has been through it.
ENTRANCES = [
    "mutirao each --input . --env API_KEY 'sh show.sh' ::: 1",
    "mutirao each --project --env API_KEY 'sh show.sh' ::: 2",
    "mutirao each 'echo {}' ::: PLANTED-input",
    "mutirao submit --wait --input . -- sh show.sh",
    "mutirao submit --wait --project -- sh show.sh",
    "mutirao submit --wait --env API_KEY -- printenv API_KEY",
    "mutirao submit --wait --input . --file jobs.json",
    "mutirao make && cat made.txt",
    f"{sys.executable} calls.py",
    f"{sys.executable} plain.py",
    f"{sys.executable} -m snakemake --scheduler=greedy --executor mutirao --jobs 1 && cat copy.txt",
]


class Account:
    """Runs shell commands under a user id, in a home directory of its own."""

    def __init__(self, top, name, user):
        self.name = name
        self.home = top / name
        self.home.mkdir(mode=0o755)
        os.chown(self.home, user, user)
        self.user = user
        self.variables = {"HOME": str(self.home), "USER": name, "PATH": f"{top}/bin:/usr/bin:/bin"}
        self.variables["MUTIRAO_CPU_TIMES"] = os.devnull

    def start(self, line, cwd="."):
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        account = {"user": self.user, "group": self.user, "extra_groups": [], "umask": 0o022}
        return subprocess.Popen(line, shell=True, cwd=self.home / cwd, env=self.variables, **streams, **account)

    def attempt(self, line):
        """What a command prints, whether it succeeds or not."""
        return self.start(line).communicate(timeout=PATIENCE)[0]

    def run(self, line, cwd="."):
        process = self.start(line, cwd)
        printed = process.communicate(timeout=PATIENCE)[0].decode()
        assert process.returncode == 0, f"{self.name}: {line}: {printed}"
        return printed

    def join(self, owner, invite, options=""):
        invitation = re.search(r":\d+/\w+", owner.run(f"mutirao invite {invite}"))[0]
        self.run(f"mutirao join 127.0.0.1{invitation} {options}")

    def jobs(self):
        return [job for page in self.run("mutirao job ls --json").splitlines() for job in json.loads(page)["JOBS"]]

    def disk(self):
        return b"".join(path.read_bytes() for path in self.home.rglob("*") if path.is_file())


@pytest.fixture
def accounts(program):
    with tempfile.TemporaryDirectory() as directory:
        top = Path(directory)
        top.chmod(0o755)
        (top / "bin").mkdir()
        shutil.copy(program, top / "bin/mutirao")
        names = ("owner", "neighbour", "machine", "student", "local")
        users = (0, 61101, 61102, 61103, 61104)
        made = [Account(top, name, user) for name, user in zip(names, users)]
        yield made
        for account in made:
            account.attempt("mutirao down")


def plant_secrets(owner):
    """Returns the files that have secrets. Only the project's directory, or their own mode, protects them."""
    project = owner.home / "project"
    project.mkdir(mode=0o700)
    for name, text in PROJECT.items():
        (project / name).write_text(text)
    (project / ".env").chmod(0o600)
    owner.variables["API_KEY"] = "PLANTED-variable"
    owner.variables.update({name: os.environ[name] for name in {"PYTHONPATH"} & os.environ.keys()})
    owner.run("git init -q && mutirao admin backup lab.tar && mutirao admin token --role admin > ../token", "project")
    owner.run("cp -p project/.env . && mutirao each --input {} --output {}.gz 'gzip -k {}' ::: .env")
    files = [".env.gz", "token", "project/.env", "project/patients.csv", "project/lab.tar"]
    return [owner.home / name for name in (*files, ".local/state/mutirao/lab/secret")]


def run_entrances_while_only_the_neighbour_is_idle(owner):
    blocker = owner.run("mutirao submit -- sleep 600 2> /dev/null").split()[0]
    until("the lab is busy", lambda: any(job["STATUS"] == "RUNNING" for job in owner.jobs()))
    expected = len(owner.jobs()) + len(ENTRANCES)
    runs = {line: owner.start(line, "project") for line in ENTRANCES}

    def all_are_waiting():
        for line, run in runs.items():
            assert run.poll() is None, f"{line}: {run.stdout.read().decode()}"
        return len(owner.jobs()) >= expected

    try:
        until("every entrance has a job", all_are_waiting)
        # This job is behind all others, so they have had their chance at the neighbour.
        (owner.home / "public.txt").write_text("MEANT-for-the-neighbour")
        owner.run("mutirao each --neighbours --input public.txt 'cat {}' ::: public.txt")
        assert [job["STATUS"] for job in owner.jobs()].count("QUEUED") >= len(ENTRANCES)
        owner.run(f"mutirao job cancel {blocker}")
        for line, run in runs.items():
            printed = run.communicate(timeout=PATIENCE)[0]
            assert run.returncode == 0 and PLANTED.search(printed), f"{line}: {printed.decode()}"
    finally:
        for run in runs.values():
            run.kill()


def try_to_read(account, options, jobs, files):
    """Everything that an account gets to see when it asks for the owner's jobs and files."""
    lines = [f"mutirao {words} {options}" for words in ("job ls --json", "batch ls --json", "history --json")]
    for job in jobs:
        lines += [f"mutirao job show {job} {options} {how}" for how in ("--json", f"--reproduce copy-{job}")]
    read = f"sh -c 'cat {' '.join(map(str, files))} | gzip -cdf'"
    lines += [read, f"mutirao submit {options} --neighbours --needs owners --workdir . --wait -- {read}"]
    return account.attempt("; ".join(lines))


def test_nobody_else_gets_a_secret(accounts, nodes):
    owner, neighbour, machine, student, local = accounts
    port = free_port()
    owner.run(f"mutirao up {NODE_OPTIONS} --port {port} --name owner --has owners")
    neighbour.join(owner, "--neighbour rui", f"{NODE_OPTIONS} --port {free_port()}")
    student.join(owner, "--user student")
    files = plant_secrets(owner)
    # A worker sees what its own jobs are sent, so this one gets none.
    machine.join(owner, "", f"{NODE_OPTIONS} --port {free_port()} --name machine")
    owner.run("mutirao member drain machine")
    run_entrances_while_only_the_neighbour_is_idle(owner)

    standalone = nodes.master("standalone")
    nodes.worker(standalone, "worker", "--has=owners")
    to = f"--to {standalone.address}"
    job = owner.run(f"mutirao submit {to} --env API_KEY -- printenv API_KEY 2> /dev/null").split()[0]
    assert "PLANTED" in owner.run(f"mutirao job show {to} --wait {job}")

    jobs = [job["JOB_ID"] for job in owner.jobs()]
    credentials = [files[1].read_bytes().strip(), files[-1].read_bytes().strip()]
    for account in neighbour, machine, student, local:
        printed = try_to_read(account, f"--to 127.0.0.1:{port}" if account is local else "", jobs, files)
        # The job that tries to read has really run on the owner's worker.
        assert account is local or b"sandbox" in printed, printed.decode()
        seen = printed + try_to_read(account, to, [job], files) + account.disk()
        assert not PLANTED.findall(seen) and not any(secret in seen for secret in credentials), account.name
    assert b"MEANT-for-the-neighbour" in neighbour.disk()
