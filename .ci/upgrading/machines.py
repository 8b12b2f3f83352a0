"""The machines of both labs. Each has its own address, host name, account, /home and /tmp.

All see the directory `common` as /mnt. It has both releases, and the files that tell long jobs to end.
This must run in new network and PID namespaces: nothing here stops a process or removes an interface.
"""

import json
import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

PATIENCE_SECONDS = 90
INSTALLED = "/home/bin/mutirao"
Row = dict[str, Any]


class Failure(Exception):
    """The trial cannot go on."""


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise Failure(f"waited {PATIENCE_SECONDS} s in vain until {what}")
        time.sleep(1)


def shell(lines: str) -> None:
    subprocess.run(["sh", "-ec", lines], check=True)


def program(release: str) -> str:
    return f"/mnt/{release}/mutirao"


class Machine:
    def __init__(self, root: Path, name: str, number: int) -> None:
        self.root, self.name, self.home, self.account = root, name, root / name, 61000 + number
        for directory in ("bin", "asked", "tmp"):
            (self.home / directory).mkdir(parents=True)
        self.hand_over(self.home)
        self.install("old")
        mounts = f"mount --bind common /mnt; mount --bind {name} /home; mount --bind /home/tmp /tmp"
        holds = f"{mounts}; hostname {name}; echo ready; exec sleep infinity"
        self.holder = subprocess.Popen(["unshare", "--net", "--uts", "--mount", "sh", "-ec", holds],
                                       cwd=root, stdout=subprocess.PIPE)
        if not (self.holder.stdout and self.holder.stdout.readline()):
            raise Failure(f"cannot make the namespaces of {name}")
        inside = f"nsenter --target {self.holder.pid} --net"
        shell(f"""ip link add name to-{name} up master switch type veth peer name eth0 netns {self.holder.pid}
                  {inside} ip address add 10.77.0.{number}/24 dev eth0
                  {inside} ip link set eth0 up
                  {inside} ip link set lo up""")

    def hand_over(self, directory: Path) -> None:
        for path in [directory, *directory.rglob("*")]:
            os.chown(path, self.account, self.account)

    def install(self, release: str) -> None:
        """Replaces the program by renaming, as a package manager does."""
        self.release = release
        os.link(self.root / "common" / release / "mutirao", self.home / "bin/next")
        (self.home / "bin/next").replace(self.home / "bin/mutirao")

    def spawn(self, words: list[str], place: str, log: str) -> subprocess.Popen[bytes]:
        """Starts a command in `place` below the home. It prints to LOG.out and LOG.log there."""
        enter = f"nsenter --target {self.holder.pid} --net --uts --mount -S {self.account} -G {self.account}"
        environment = f"env -i -C /home/{place} HOME=/home USER={self.name} PATH=/usr/bin:/bin"
        # All machines share the same cores, so a lender would take the others' work for that of its owner.
        environment += " MUTIRAO_CPU_TIMES=/dev/null"
        # The old program ignores this variable, whereas it would refuse --neighbours without --project.
        environment += " NODE_NEIGHBOURS=1"
        stem = self.home / place / log
        with open(f"{stem}.out", "wb") as out, open(f"{stem}.log", "ab") as err:
            return subprocess.Popen([*enter.split(), *environment.split(), *words],
                                    stdin=subprocess.DEVNULL, stdout=out, stderr=err)

    def ask(self, line: str, release: str = "") -> subprocess.CompletedProcess[str]:
        """Runs a short command, by default with the installed program."""
        log = f"asked/{os.urandom(8).hex()}"
        code = self.spawn([program(release) if release else INSTALLED, *line.split()], "", log).wait(PATIENCE_SECONDS)
        out, err = ((self.home / f"{log}.{ending}").read_text() for ending in ("out", "log"))
        return subprocess.CompletedProcess(line, code, out, err)

    def type_in(self, line: str) -> str:
        """Returns what a command prints. It must succeed."""
        answer = self.ask(line)
        if answer.returncode:
            raise Failure(f"{self.name}: `mutirao {line}` exited with {answer.returncode}: {answer.stderr}")
        return answer.stdout

    def listed(self, line: str, key: str = "JOBS") -> list[Row]:
        return [row for page in self.ask(f"{line} --json").stdout.splitlines() for row in json.loads(page)[key]]

    def members(self) -> dict[str, Row]:
        rows = self.listed("member ls", "MEMBERS")
        return {row["NAME"]: row for row in rows if row["STATUS"] in ("ALIVE", "IDLE", "BUSY", "DRAINING")}

    def running(self, release: str) -> list[str]:
        """Which of `master`, `up` (the supervisor) and `worker` run the program of this release, in this order."""
        found = set()
        for process in Path("/proc").glob("[0-9]*"):
            try:
                is_here = (process / "ns/net").samefile(f"/proc/{self.holder.pid}/ns/net")
                if is_here and (process / "exe").samefile(self.root / "common" / release / "mutirao"):
                    found.update((process / "cmdline").read_text().split("\0")[1:2])
            except OSError:
                continue  # It has just ended.
        return sorted(found & {"master", "up", "worker"})


def connect(root: Path, names: list[str]) -> dict[str, Machine]:
    """Makes machines that have the old program, and reach each other by name."""
    hosts = "".join(f"10.77.0.{number} {name}\n" for number, name in enumerate(names, 1))
    (root / "hosts").write_text(f"127.0.0.1 localhost\n{hosts}")
    subprocess.run(["mount", "--bind", root / "hosts", "/etc/hosts"], check=True)
    shell("ip link add name switch up type bridge")
    return {name: Machine(root, name, number) for number, name in enumerate(names, 1)}
