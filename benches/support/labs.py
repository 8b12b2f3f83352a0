"""Masters and workers on 127.0.0.1, and the commands that a user gives them. State is in the current directory."""

import itertools
import json
import signal
import subprocess
from pathlib import Path

from harness import environment, free_ports, spawn, until
from relay import Relay

# Time limit for one command, in seconds.
LONGEST = 600

NUMBERS = itertools.count()


class Lab:
    """One master with its workers. A protected lab has a secret and a certificate authority, and uses mutual TLS."""

    def __init__(self, node: str, is_protected: bool = False) -> None:
        self.node = node
        self.name = f"lab{next(NUMBERS)}"
        self.is_protected = is_protected
        [self.port] = free_ports(1)
        self.home = Path(self.name).absolute()
        self.home.mkdir()
        # The master is the first.
        self.processes: list[subprocess.Popen[bytes]] = []
        if is_protected:
            self.admin("secret", "secret")
            self.admin("cert")

    def admin(self, *words: str) -> str:
        return output_of(self.launch(["admin", *words], self.home))

    def credentials(self, holder: str) -> list[str]:
        if not self.is_protected:
            return []
        certs = self.home / "certs"
        tls = [f"--tls-ca={certs}/ca.pem", f"--tls-cert={certs}/{holder}.pem", f"--tls-key={certs}/{holder}.key"]
        return [f"--secret-file={self.home}/secret", *tls]

    def invite(self, port: int) -> str:
        """The option with which another master becomes a neighbour of this one, which it reaches at `port`."""
        token = self.home / "neighbour.token"
        token.touch(0o600)
        limits = ["--role=neighbour", "--subject=other", "--method=shell.*"]
        token.write_text(self.admin("token", "--secret-file=secret", *limits))
        certs = self.home / "certs"
        tls = f"ca={certs}/ca.pem,cert={certs}/client.pem,key={certs}/client.key"
        return f"--neighbour=127.0.0.1:{port},token-file={token},method=shell.*,{tls}"

    def start(self, workers: int, slots: int, *options: str, round_trip: float = 0) -> "Lab":
        """`round_trip`: the seconds between the master and its workers."""
        self.master = ["master", f"--port={self.port}", *self.credentials("localhost"), *options]
        self.processes.append(spawn(self.node, self.name, *self.master))
        until(f"{self.name} answers", lambda: self.has_workers(0))
        port = Relay(self.port, round_trip).port if round_trip else self.port
        worker = ["worker", f"--master=127.0.0.1:{port}", "--port=0", f"--slots={slots}", "--allow-exec"]
        for number in range(workers):
            self.processes.append(spawn(self.node, f"{self.name}-w{number}", *worker, *self.credentials("worker")))
        until(f"{self.name} has its workers", lambda: self.has_workers(workers))
        return self

    def has_workers(self, count: int) -> bool:
        if any(process.poll() is not None for process in self.processes):
            logs = [log.read_text()[-300:] for log in Path().glob(f"{self.name}*.log")]
            raise RuntimeError(f"a node of {self.name} has ended: {logs}")
        command = self.begin("tool send", "WORKERS")
        answer = command.communicate(timeout=LONGEST)[0]
        if command.returncode != 0:
            return False
        return sum("shell" in worker["SERVICES"] for worker in json.loads(answer)["WORKERS"]) == count

    def restart_master(self) -> None:
        self.processes[0].terminate()
        self.processes[0].wait()
        self.processes[0] = spawn(self.node, self.name, *self.master)

    def freeze(self) -> None:
        """To others it looks like a power cut, because no connection is closed."""
        for process in self.processes:
            process.send_signal(signal.SIGSTOP)

    def stop(self) -> None:
        for process in self.processes:
            process.kill()
            process.wait()

    def launch(self, words: list[str], directory: Path) -> subprocess.Popen[str]:
        variables = environment(str(self.home))
        pipe = subprocess.PIPE
        return subprocess.Popen([self.node, *words], cwd=directory, env=variables, stdout=pipe, stderr=pipe, text=True)

    def begin(self, command: str, *words: str) -> subprocess.Popen[str]:
        """`command` may have several words, such as `job ls`."""
        master = [f"--to=127.0.0.1:{self.port}", *self.credentials("client")]
        return self.launch([*command.split(), *master, *words], Path())

    def each(self, jobs: int, *words: str) -> list[str]:
        """Runs a command for the numbers from 1, and returns the words that the jobs have printed."""
        return output_of(self.begin("each", *words, ":::", f"1..{jobs}")).split()


def output_of(process: subprocess.Popen[str]) -> str:
    output, errors = process.communicate(timeout=LONGEST)
    if process.returncode != 0:
        raise RuntimeError(f"{process.args!r} has ended with {process.returncode}: {(errors or '')[-500:]}")
    return output


def neighbours(node: str, workers: int, slots: int, round_trip: float, caller: str) -> tuple[Lab, Lab, Relay]:
    """A borrower without workers, a lender, and the relay through which the `caller` reaches the other one."""
    borrower = Lab(node, is_protected=True)
    lender = Lab(node, is_protected=True)
    calling, called = (borrower, lender) if caller == "borrower" else (lender, borrower)
    relay = Relay(called.port, round_trip)
    called.start(workers if called is lender else 0, slots)
    calling.start(workers if calling is lender else 0, slots, called.invite(relay.port))
    borrower.each(workers * slots, "true")
    return borrower, lender, relay
