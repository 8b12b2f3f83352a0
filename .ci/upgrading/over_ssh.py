"""Tests `invite --ssh` with real SSH servers. `.ci/upgrade OLD NEW ssh` starts it in namespaces.

A user who is not root has a master and four machines with different login shells. Two of them share a network
home directory. One command adds all four. Then they form a lab of the old release, and one command upgrades them while
they finish their jobs and others wait. Both commands also name a host that is down, and one with a wrong host key.
"""

import os
import re
import subprocess
import sys
import threading
from functools import partial
from pathlib import Path

from machines import Failure, Machine, connect, program, shell, wait_until

LOGIN_SHELLS = {"pc-1": "/bin/bash", "pc-2": "/bin/dash", "pc-3": "/usr/bin/tcsh", "pc-4": "/usr/bin/fish"}
WORKERS = list(LOGIN_SHELLS)
SHARING = ["pc-3", "pc-4"]
HOSTS = "pc-1 down pc-2 stranger pc-3 pc-4"
INVITATION = rb":9101/[A-Z2-7]{50}"
SSHD_CONFIG = """HostKey /mnt/ssh/host_key
AuthorizedKeysFile /mnt/ssh/user_key.pub
StrictModes no
PidFile none
SetEnv NODE_AUTOSTART=false NODE_SLOTS=1 MUTIRAO_CPU_TIMES=/dev/null
"""
GREETING = "printf 'Welcome to the lab'\n"
# Notes that it has started, and runs until the test ends it.
JOB = "#!/bin/sh\necho $1 >>/tmp/started\nuntil [ -e /mnt/signals/$1 ]; do sleep 0.2; done\nhostname\n"


def expect(condition: object, what: object) -> None:
    if not condition:
        raise Failure(str(what))


def as_root(machine: Machine, lines: str) -> str:
    enter = ["nsenter", "--target", str(machine.holder.pid), "--net", "--uts", "--mount"]
    return subprocess.run([*enter, "sh", "-ec", lines], check=True, stdout=subprocess.PIPE, text=True).stdout


class Trial:
    def __init__(self, root: Path) -> None:
        self.root = root
        shell("mount -t tmpfs tmpfs /run; mkdir /run/sshd; mount -t tmpfs tmpfs /var/tmp")
        # FUSE counts as a network file system.
        shell(f"mkdir {root}/server /run/home; bindfs {root}/server /run/home")
        (root / "server/.tcshrc").write_text(GREETING)
        self.machines = connect(root, ["lab", *WORKERS, "stranger", "down"])
        self.master = self.machines["lab"]
        self.exposed: set[bytes] = set()
        shell(f"""cd {root}/common; mkdir ssh
                  for key in host_key user_key other_key; do ssh-keygen -q -t ed25519 -N '' -f ssh/$key; done
                  mkdir ../lab/.ssh; cp ssh/user_key ../lab/.ssh/id_ed25519
                  echo "pc-* $(cat ssh/host_key.pub)" >../lab/.ssh/known_hosts
                  echo "stranger $(cat ssh/other_key.pub)" >>../lab/.ssh/known_hosts""")
        (self.master.home / ".ssh/config").write_text("RequestTTY force\nRemoteCommand tmux attach\n")
        (root / "common/ssh/sshd_config").write_text(SSHD_CONFIG)
        (root / "common/job").write_text(JOB)
        (root / "common/job").chmod(0o755)
        self.master.hand_over(self.master.home / ".ssh")
        for machine in self.machines.values():
            self.set_up(machine)
        as_root(self.machines["down"], "ip link set eth0 down")

    def set_up(self, machine: Machine) -> None:
        (machine.home / "bin/mutirao").unlink()
        (machine.home / ".bashrc").write_text(GREETING)
        if machine.name in SHARING:
            machine.account = self.machines[SHARING[0]].account
            machine.hand_over(machine.home / "tmp")
            machine.hand_over(self.root / "server")
            as_root(machine, "mount --bind /run/home /home")
        login_shell = LOGIN_SHELLS.get(machine.name, "/bin/sh")
        entry = f"trial-user:*:{machine.account}:{machine.account}::/home:{login_shell}\n"
        (self.root / "common/ssh" / machine.name).write_text(entry + Path("/etc/passwd").read_text())
        as_root(machine, f"mount --bind /mnt/ssh/{machine.name} /etc/passwd")
        as_root(machine, "/usr/sbin/sshd -f /mnt/ssh/sshd_config -E /mnt/ssh/log")

    def run_on(self, name: str, line: str) -> str:
        machine = self.machines[name]
        code = machine.spawn(["sh", "-ec", line], "", "asked/last").wait(300)
        printed = "".join((machine.home / f"asked/last.{ending}").read_text() for ending in ("out", "log"))
        (machine.home / "asked/last.log").unlink()
        expect(code == 0, f"{name}: `{line}` exited with {code}: {printed}")
        return printed

    def watch_command_lines(self, stop: threading.Event) -> None:
        while not stop.wait(0.05):
            for path in Path("/proc").glob("[0-9]*/cmdline"):
                try:
                    self.exposed.update(re.findall(INVITATION, path.read_bytes()))
                except OSError:
                    continue  # It has just ended.

    def invite(self, hosts: str, code: int, *expected: str) -> None:
        """Runs the command, which must exit with `code`, and print a line that matches each pattern."""
        stop = threading.Event()
        threading.Thread(target=self.watch_command_lines, args=[stop]).start()
        printed = self.run_on("lab", f"bin/mutirao invite --ssh {hosts} 2>&1 || echo exit code $?")
        stop.set()
        print(f"$ mutirao invite --ssh {hosts}\n{printed}")
        expect(re.findall(r"(?m)^exit code (\d+)", printed) == ([str(code)] if code else []), "a wrong exit code")
        for pattern in expected:
            expect(re.search(f"(?m)^{pattern}", printed), f"no line matches `{pattern}`")
        expect(not self.exposed, "an invitation was on a command line")
        expect("invited" not in self.master.type_in("invite --list"), "an invitation is still open")

    def invite_all(self, outcome: str) -> None:
        before = self.files("stranger")
        self.invite(HOSTS, 1, *(f"{name}: {outcome} the worker {name}" for name in WORKERS),
                    "error: down: cannot log in", "error: stranger: .*Host key verification failed",
                    "error: 2 of 6 hosts failed: down stranger")
        expect(self.files("stranger") == before, "the host with the wrong key was changed")

    def files(self, name: str) -> str:
        return as_root(self.machines[name], "find /home /tmp | sort")

    def workers(self) -> dict[str, str]:
        """The ids of the four workers, once all are connected."""
        wait_until("the lab is whole", lambda: self.master.members().keys() >= set(WORKERS))
        return {name: row["SERVER_ID"] for name, row in self.master.members().items() if name in WORKERS}

    def options(self) -> list[str]:
        return [self.run_on(name, "grep -hA12 '\"worker\": {' .local/state/mutirao/lab*/machine.json")
                for name in WORKERS]

    def runs_new_release(self, name: str) -> bool:
        """Whether the machine's supervisor and worker both run the new release."""
        compare = f"cmp -s /proc/$id/exe {program('new')} && echo new || echo old"
        found = as_root(self.machines[name], f"""
            for id in $(pgrep --ns $$ --nslist net -f 'mutirao (up|worker) --[as]'); do {compare}; done""")
        return found.split() == ["new", "new"]

    def add_machines(self) -> None:
        self.master.install("new")
        self.master.type_in("up --autostart=false --slots 1")
        self.refuse_unfit_machine()
        self.invite_all("joined as")
        self.workers()
        for name in WORKERS:
            self.run_on(name, f".local/bin/mutirao up --has {name}")
            expect(self.master.type_in(f"submit --wait --needs {name} -- hostname") == f"{name}\n", "a wrong host")
        leaks = subprocess.run(["grep", "-rIlE", INVITATION, self.root], stdout=subprocess.PIPE, text=True).stdout
        expect(not leaks, f"an invitation is in {leaks}")
        for name in WORKERS:
            expect("mutirao-ssh" not in self.files(name), f"{name} has temporary files")
            self.run_on(name, ".local/bin/mutirao down --leave")
        self.master.type_in("down --leave")

    def refuse_unfit_machine(self) -> None:
        machine = self.machines["pc-1"]
        rule = "to 10.77.0.1 ipproto tcp dport 9101 prohibit"
        for fault, repair, cause in [
            (f"ip rule add {rule}", f"ip rule del {rule}", "cannot reach the master"),
            ("mount -t tmpfs -o noexec tmpfs /home", "umount /home", "noexec"),
            ("mount -t tmpfs -o size=1m tmpfs /home", "umount /home", "No space left"),
        ]:
            as_root(machine, fault)
            before = self.files("pc-1")
            self.invite("pc-1", 1, f"error: pc-1: .*{cause}.*Nothing was changed")
            expect(self.files("pc-1") == before, "the machine was changed")
            as_root(machine, repair)

    def found_old_lab(self) -> None:
        for name in ["lab", *WORKERS]:
            self.run_on(name, "rm -rf .local")
        self.master.install("old")
        self.master.type_in("up --autostart=false --slots 1")
        for name in WORKERS:
            place = "opt" if name == "pc-2" else ".local/bin"
            line = self.master.type_in("invite").split()[-1]
            self.run_on(name, f"""[ -e {place}/mutirao ] || install -D {program('old')} {place}/mutirao
                                  {place}/mutirao join {line} --autostart=false --slots 3 --has {name},pc""")

    def upgrade_machines(self) -> None:
        self.found_old_lab()
        ids = self.workers()
        options = self.options()
        lines = {name: f"submit --needs {name} --workdir . -- /mnt/job {name}" for name in WORKERS}
        jobs = {name: self.master.type_in(line).split()[0] for name, line in lines.items()}
        wait_until("the jobs run", lambda: all((self.root / name / "tmp/started").exists() for name in WORKERS))
        sweep = "each --needs pc 'echo {} >>/tmp/started; sleep 0.{}' ::: 1 2 3 4"
        load = f"until [ -e /mnt/signals/done ]; do {program('new')} {sweep}; done"
        self.master.install("new")
        self.master.type_in("up")
        self.workers()
        expect("VERSION" in self.master.type_in("member ls"), "`member ls` does not show that the versions differ")
        findings = self.master.ask("doctor --json").stdout
        expect(all(f"worker {name} speaks protocol 1" in findings for name in WORKERS), findings)
        client = self.master.spawn(["sh", "-ec", load], "", "load")
        self.invite_all("upgraded")
        for name, job in jobs.items():
            expect(not self.runs_new_release(name), f"{name} has not waited for its job")
            (self.root / "common/signals" / name).touch()
            expect(name in self.master.type_in(f"job show --wait {job}"), f"the job of {name} has no result")
        for name in WORKERS:
            wait_until(f"{name} runs the new release", partial(self.runs_new_release, name))
        (self.root / "common/signals/done").touch()
        expect(client.wait(90) == 0, "a client has failed")
        listed = self.master.listed("job ls")
        expect(len(listed) > len(jobs) and {job["STATUS"] for job in listed} == {"OK"}, listed)
        # Attempts would also count the jobs that a restarting worker hands back without starting them.
        starts = sum((self.root / name / "tmp/started").read_text().count("\n") for name in WORKERS)
        expect(starts == len(listed), f"{len(listed)} jobs have started {starts} times")
        expect(self.workers() == ids and self.options() == options, "an id or an option has changed")
        expect("/home/.local/bin" not in self.files("pc-2"), "pc-2 has a second executable")
        expect(".mutirao-old-" in self.files("pc-3"), "the executable that pc-4 ran was not kept")
        self.invite(" ".join(WORKERS), 0, *(f"{name}: the worker {name} is up to date" for name in WORKERS))
        print(f"{len(listed)} jobs ran during the upgrade, each once")


def main() -> None:
    if os.getpid() != 1:
        sys.exit("start this with .ci/upgrade, which makes its namespaces")
    trial = Trial(Path(sys.argv[1]))
    trial.add_machines()
    trial.upgrade_machines()


if __name__ == "__main__":
    main()
