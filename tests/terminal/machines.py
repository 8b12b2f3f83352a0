"""The user's account with its project, and a master with workers for each kind of site.

Everything is below /home, which is replaced in the caller's mount namespace. The nodes end with its process namespace.
"""

import contextlib
import os
import secrets
import shutil
import signal
import stat
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import cloudpickle

USER = 61001
OTHER = 61002
HOME = Path("/home/ana")
PATH = "/home/bin:/usr/bin:/bin"
PATIENCE = 45

# The account of each site's workers, and how their machine differs from the user's.
SITES = {
    "local": (USER, ":"),
    "shared": (USER, f"hostname shared; mount --bind {HOME}/work {HOME}/work"),
    "apart": (OTHER, f"hostname apart; mount -t tmpfs none {HOME}"),
    "copy": (OTHER, f"hostname copy; mount --bind /home/copies {HOME}"),
}

# `@` stands for the version of the project.
PROJECT = {
    "a.csv": "b,@\na,10\nB,2\n",
    "b c.csv": "z,5\ny,@\n",
    "build/a.o": "object @\n",
    "data/key": "a,@\n",
    "keep.txt": "precious @\n",
    "vars": "LIMIT=@\n",
    "model.py": 'import os\nFACTOR = @ * int(os.environ.get("SEED", 1))\n',
    "lib/names.py": 'NAME = "lib@"\n',
    "fit.py": "import model\nprint(model.FACTOR)\n",
    "count.sh": '#!/bin/sh\nOUTPUT=${OUTPUT:-results/x}\nmkdir -p results\nwc -l < "${INPUT:-a.csv}" > "$OUTPUT"\n',
    "parts.sh": "#!/bin/sh\nfor i in 1 2; do (sleep 0.5; echo $i > part$i) & done\n",
    "files.mk": "FILES ?= $(wildcard data/* lib/*)\nall:\n\t@echo $(words $(FILES)) $(CFLAGS)\n",
}

# Python's `Client` only submits, so this waits and prints as `each` does.
CLIENT = """import subprocess, sys
sys.path.insert(0, "/home/python")
import mutirao
batch = mutirao.Client().submit(sys.argv[1])
sys.exit(subprocess.run(["mutirao", "batch", "results", "--wait", batch]).returncode)
"""

# A file's type and permissions, and its content or target.
FileState = tuple[int, bytes]


def give(root: Path, account: int) -> None:
    for path in [root, *root.rglob("*")]:
        os.lchown(path, account, account)


def fill(root: Path, account: int, version: int) -> None:
    """Creates the project. Its versions have the same names and different contents."""
    for name, text in PROJECT.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text if name.endswith(".mk") else text.replace("@", str(version)))
        path.chmod(0o755 if name.endswith(".sh") else 0o644)
    give(root, account)


def snapshot(root: Path) -> dict[str, FileState]:
    files = {}
    for path in root.rglob("*"):
        mode = path.lstat().st_mode
        content = path.read_bytes() if stat.S_ISREG(mode) else os.readlink(bytes(path)) if stat.S_ISLNK(mode) else b""
        files[str(path.relative_to(root))] = (mode, content)
    return files


def as_account(account: int) -> list[str]:
    return ["setpriv", f"--reuid={account}", f"--regid={account}", "--clear-groups"]


class Site:
    """A master with two workers, so that a job could be repeated elsewhere."""

    def __init__(self, name: str, port: int) -> None:
        self.name = name
        self.address = f"127.0.0.1:{port}"
        self.account, self.machine = SITES[name]
        self.is_shared = self.account == USER
        self.nodes: list[subprocess.Popen[bytes]] = []
        # The directories with files like the user's, which no job may change.
        self.decoys: dict[Path, dict[str, FileState]] = {}
        self.start(USER, ":", "master", "master", "--port", str(port))
        for worker in f"{name}-1", f"{name}-2":
            options = ["--master", self.address, "--allow-exec", "--slots", "8", "--name", worker]
            self.start(self.account, self.machine, worker, "worker", *options)

    def start(self, account: int, machine: str, name: str, *words: str) -> None:
        home = Path(f"/home/{self.name}/{name}")
        fill(home / "start", account, version=1)
        shutil.copy(HOME / "secret", home)
        give(home, account)
        self.decoys[home / "start"] = snapshot(home / "start")
        variables = {"PATH": PATH, "HOME": str(HOME if name != "master" and self.is_shared else home)}
        variables |= {"XDG_STATE_HOME": f"{home}/state", "MUTIRAO_CPU_TIMES": "/dev/null"}
        command = ["unshare", "--mount", "--uts", "sh", "-ec", f'{machine}; exec "$@"', "sh", *as_account(account)]
        command += ["mutirao", *words, "--secret-file", f"{home}/secret"]
        with open(home / "log", "wb") as log:
            self.nodes.append(
                subprocess.Popen(
                    command, cwd=home / "start", env=variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log
                )
            )

    def await_workers(self) -> None:
        deadline = time.monotonic() + PATIENCE
        while not all(f"{self.name}-{n}" in run_as_user("mutirao member ls", HOME, self)[1] for n in (1, 2)):
            if time.monotonic() > deadline or any(node.poll() is not None for node in self.nodes):
                logs = "".join(log.read_text() for log in Path("/home", self.name).glob("*/log"))
                raise RuntimeError(f"the workers of {self.name} have not joined:\n{logs}")
            time.sleep(0.1)

    def prepare(self, project: Path) -> None:
        """Gives the workers an old copy of the project, if this is that kind of site."""
        if self.name == "copy":
            copy = Path("/home/copies") / project.relative_to(HOME)
            fill(copy, self.account, version=1)
            self.decoys[copy] = snapshot(copy)

    def damage(self) -> list[str]:
        return [f"a job has changed {path}" for path, files in self.decoys.items() if snapshot(path) != files]


def run_as_user(script: str, directory: Path, site: Site, **more: str) -> tuple[int, str, str]:
    """Runs a script in the user's bash. Returns its exit code, standard output and standard error."""
    variables = {"PATH": PATH, "HOME": str(HOME), "USER": "ana", "SHELL": "/bin/bash", "LANG": "C.UTF-8", **more}
    variables |= {"NODE_TO": site.address, "NODE_SECRET_FILE": f"{HOME}/secret"}
    with subprocess.Popen(
        [*as_account(USER), "bash", "-c", script],
        cwd=directory,
        env=variables,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,
    ) as shell:
        try:
            output, errors = shell.communicate(timeout=PATIENCE)
        except subprocess.TimeoutExpired as late:
            os.killpg(shell.pid, signal.SIGKILL)
            # Only the last words are kept, so that advice from a command that then hangs does not count.
            return 124, "", f"no end within {PATIENCE} s, after {(late.stderr or b'')[-8:]!r}"
    return shell.returncode, output.decode(errors="backslashreplace"), errors.decode(errors="backslashreplace")


@contextlib.contextmanager
def create_machines(program: Path) -> Iterator[dict[str, Site]]:
    os.umask(0o022)
    # The repository may be below /home itself, so its files are copied first.
    root = Path(tempfile.mkdtemp())
    for name in "bin", "copies", "common", "ana/work", "ana/tools":
        (root / name).mkdir(parents=True)
    root.chmod(0o755)
    (root / "common").chmod(0o777)
    shutil.copy(program, root / "bin/mutirao")
    shutil.copytree(Path(__file__).resolve().parents[2] / "python/mutirao", root / "python/mutirao")
    shutil.copytree(Path(cloudpickle.__file__).parent, root / "python/cloudpickle")
    subprocess.run(["/usr/bin/python3", "-m", "compileall", "-q", root / "python"], check=True)
    (root / "client.py").write_text(CLIENT)
    subprocess.run(["mount", "--bind", root, "/home"], check=True)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    (HOME / "secret").touch(0o600)
    (HOME / "secret").write_text(secrets.token_hex(32))
    # The user's own program hides one of the system's.
    (HOME / "tools/tac").symlink_to("/usr/bin/rev")
    subprocess.run(["/usr/bin/python3", "-m", "venv", "--without-pip", HOME / "venv"], check=True)
    give(HOME, USER)
    sites = {name: Site(name, port) for port, name in enumerate(SITES, start=9201)}
    try:
        for site in sites.values():
            site.await_workers()
        yield sites
    finally:
        for node in (node for site in sites.values() for node in site.nodes):
            node.kill()
            node.wait()
