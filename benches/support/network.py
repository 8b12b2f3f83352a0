"""Machines in network namespaces, whose links to one switch have a limited speed in both directions.

A script runs inside `harness.ISOLATE`, so no packet leaves it and all its processes end with it. It needs iproute2.
"""

import os
import re
import subprocess
from pathlib import Path

from harness import environment, until

# Jobs with this need avoid the worker on the master's machine, which has no link to cross.
REMOTE = "--needs=remote"


def finish(process: subprocess.Popen[str]) -> str:
    """Waits for a program that must succeed, and returns its output."""
    output = process.communicate(timeout=300)[0]
    if process.returncode:
        raise RuntimeError(f"exit code {process.returncode}: {output[-2000:]}")
    return output


class Host:
    """Its home is a new directory in the current one."""

    count = 0

    def __init__(self, program: str, mbit: float) -> None:
        Host.count += 1
        self.program = program
        self.name = f"pc{Host.count:02}"
        self.address = f"10.77.0.{Host.count}"
        self.home = Path(self.name).absolute()
        self.home.mkdir()
        script = f"hostname {self.name}; echo; exec sleep infinity"
        holder = subprocess.Popen(["unshare", "--net", "--uts", "sh", "-ec", script], stdout=subprocess.PIPE)
        assert holder.stdout and holder.stdout.readline(), "cannot create a namespace"
        self.pid = holder.pid
        limit = f"root tbf rate {mbit}mbit burst {max(4000, int(mbit * 1500))} latency 50ms"
        switch = "ip link add name switch up type bridge;" if Host.count == 1 else ""
        subprocess.run(["sh", "-ec", f"""{switch}
            ip link add name {self.name} up master switch type veth peer name eth0 netns {self.pid}
            tc qdisc add dev {self.name} {limit}"""], check=True)
        self.shell(f"""ip link set lo up; ip link set eth0 up; ip address add {self.address}/24 dev eth0 noprefixroute
            ip route add 10.77.0.0/24 dev eth0 congctl cubic; tc qdisc add dev eth0 {limit}""")

    def start(self, *command: object, is_daemon: bool = False) -> subprocess.Popen[str]:
        """The output of a daemon goes to the file `log`."""
        with open(self.home / "log", "a") as log:
            return subprocess.Popen(
                ["nsenter", f"--target={self.pid}", "--net", "--uts", *map(str, command)],
                cwd=self.home,
                env=environment(str(self.home)),
                stdin=subprocess.DEVNULL,
                stdout=log if is_daemon else subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )

    def shell(self, script: str) -> str:
        return finish(self.start("sh", "-ec", script))

    def node(self, *arguments: object) -> str:
        return finish(self.start(self.program, *arguments))

    def traffic(self) -> tuple[int, int]:
        """The bytes that it has sent and received."""
        counters = Path(f"/proc/{self.pid}/net/dev").read_text().split("eth0:")[1].split()
        return int(counters[8]), int(counters[0])

    def random_files(self, count: int, size: int) -> list[str]:
        names = [f"data-{os.urandom(4).hex()}" for _ in range(count)]
        for name in names:
            (self.home / name).write_bytes(os.urandom(size))
        return names

    def start_lab(self) -> None:
        self.start(self.program, "up", "--foreground", "--slots=1", is_daemon=True)
        self.wait_for(f"{self.name}-worker")

    def invitation(self, *options: str) -> str:
        return self.address + str(re.findall(r"join \S+?(:\S+)", self.node("invite", *options))[0])

    def add_workers(self, hosts: list["Host"], *options: str) -> None:
        for host in hosts:
            join = ("join", self.invitation(), "--foreground", "--slots=1", "--has=remote", *options)
            host.start(host.program, *join, is_daemon=True)
        for host in hosts:
            self.wait_for(host.name)

    def wait_for(self, worker: str) -> None:
        until(f"{worker} has joined", lambda: worker in self.start(self.program, "member", "ls").communicate()[0])
