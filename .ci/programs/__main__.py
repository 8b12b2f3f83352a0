"""Do real programs print the same in a confined job as in an ordinary one?

Each row of rows.toml runs unconfined, confined, and confined where user namespaces are forbidden. In the last mode, a
row that needs namespaces may fail, but must not succeed with other output. A missing program is a failure.

Start it as root. The nodes run as `nobody`, in a network that has only loopback.

Exit code: 0; 1 if a row is wrong; 2 for wrong arguments.
"""

import argparse
import ctypes
import os
import pwd
import runpy
import shlex
import shutil
import signal
import sys
import tempfile
import tomllib
from contextlib import ExitStack
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path

sys.path.append(os.path.join(os.path.dirname(__file__), "../../benches/support"))

from harness import set_up_loopback, spawn, until
from labs import LONGEST, Lab

HERE = Path(__file__).resolve().parent
CLONE_NEWNET = 0x40000000
CLONE_NEWUTS = 0x04000000


@dataclass
class Row:
    """The top of rows.toml describes the fields."""

    name: str
    script: str
    apt: list[str] = field(default_factory=list)
    pip: list[str] = field(default_factory=list)
    conda: list[str] = field(default_factory=list)
    light: bool = False
    needs: list[str] = field(default_factory=list)


@dataclass
class Result:
    code: int
    output: str
    errors: str


class Verdict(Enum):
    SAME = "same"
    FAILS = "fails"
    DENIED = "reports a denial"
    DIFFERS = "prints something else"


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python3 .ci/programs", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("names", metavar="ROW", nargs="*", help="the name of a row, or `light` or `heavy` [default: all]")
    add("--node", metavar="PATH", default="target/debug/mutirao", help="the program [default: %(default)s]")
    for source in "pip", "conda":
        purpose = f"an environment with packages of {source}, which `nobody` can read; can be repeated"
        add(f"--{source}", metavar="DIR", type=os.path.abspath, action="append", default=[], help=purpose)
    add("--packages", choices=["apt", "pip", "conda"], help="only list what the rows need from there")
    arguments = parser.parse_args()
    rows = [Row(name, **fields) for name, fields in tomllib.loads((HERE / "rows.toml").read_text()).items()]
    names = set(arguments.names or ["light", "heavy"])
    if unknown := names - {"light", "heavy", *(row.name for row in rows)}:
        parser.error(f"rows.toml has no row {', '.join(sorted(unknown))}")
    arguments.rows = [row for row in rows if names & {row.name, "light" if row.light else "heavy"}]
    if not arguments.packages:
        if os.getuid() != 0:
            parser.error("only root can make the network and change the account")
        if not os.path.isfile(arguments.node):
            parser.error(f"{arguments.node} is not a program; give its path with --node")
    return arguments


def isolate(home: str) -> None:
    """Moves this process to a network of its own and to an ordinary account."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET | CLONE_NEWUTS) != 0:
        raise OSError(ctypes.get_errno(), "cannot make a network namespace")
    set_up_loopback()
    account = pwd.getpwnam("nobody")
    os.chown(home, account.pw_uid, account.pw_gid)
    os.chdir(home)
    os.setgroups([])
    os.setgid(account.pw_gid)
    os.setuid(account.pw_uid)
    os.environ.clear()
    os.environ.update(USER=account.pw_name, PATH="/usr/bin:/bin:/usr/local/bin", LANG="C.UTF-8")


def start_lab(stack: ExitStack, node: str, *worker_options: str) -> Lab:
    lab = Lab(node)
    stack.callback(lab.stop)
    lab.start(0, 0, "--timeout=60")
    options = [f"--master=127.0.0.1:{lab.port}", "--port=0", "--slots=2", "--allow-exec", f"--data-dir={lab.home}/w"]
    lab.processes.append(spawn(node, f"{lab.name}-w", "worker", *options, *worker_options))
    until(f"{lab.name} has its worker", lambda: lab.has_workers(1))
    return lab


def run(lab: Lab, row: Row, environments: list[str]) -> Result:
    path = "".join(f"{shlex.quote(directory)}/bin:" for directory in environments)
    Path("job.sh").write_text(f"set -eo pipefail\nPATH={path}$PATH\n{row.script}")
    options = ["--wait", "--attempts=1", "--slots=2", "--job-timeout=150", "--input=job.sh"]
    client = lab.begin("submit", *options, "--", "bash", "job.sh")
    output, errors = client.communicate(timeout=LONGEST)
    return Result(client.returncode, output, errors)


def judge(expected: Result, confined: Result) -> Verdict:
    if confined.code != 0:
        return Verdict.FAILS
    if confined.output != expected.output:
        return Verdict.DIFFERS
    # A neighbour would throw such a result away.
    if "Permission denied" in confined.errors and "Permission denied" not in expected.errors:
        return Verdict.DENIED
    return Verdict.SAME


def compare(arguments: argparse.Namespace, stack: ExitStack) -> bool:
    """Prints a line for each row and mode, and returns whether all are right."""
    fixture = runpy.run_path(str(HERE / "../../tests/fixtures/confinement.py"))
    home = stack.enter_context(tempfile.TemporaryDirectory(prefix="programs-", ignore_cleanup_errors=True))
    # The account may be unable to reach the checkout.
    os.mkdir(f"{home}/bin")
    shutil.chown(f"{home}/bin", "nobody")
    node = shutil.copy(arguments.node, f"{home}/bin")
    isolate(home)
    confine = ["--confine", *(f"--share={directory}" for directory in arguments.pip + arguments.conda)]
    unconfined = start_lab(stack, node)
    with_namespaces = start_lab(stack, node, *confine)
    fixture["forbid_user_namespaces"]()
    without_namespaces = start_lab(stack, node, *confine)
    modes = {"with namespaces": with_namespaces, "without namespaces": without_namespaces}

    same = dict.fromkeys(modes, 0)
    is_right = True
    for row in arguments.rows:
        environments = (arguments.pip if row.pip else []) + (arguments.conda if row.conda else [])
        expected = run(unconfined, row, environments)
        if expected.code != 0 or not expected.output:
            packages = " ".join(row.apt + row.pip + row.conda)
            print(f"FAILED {row.name} even unconfined; it needs {packages}\n  {expected.errors[-600:]!r}", flush=True)
            is_right = False
            continue
        for mode, lab in modes.items():
            result = run(lab, row, environments)
            verdict = judge(expected, result)
            line = f"{row.name:22} {mode:19} {verdict.value}"
            if verdict is Verdict.SAME:
                same[mode] += 1
                print(f"ok     {line}", flush=True)
            elif lab is without_namespaces and row.needs and verdict is not Verdict.DIFFERS:
                print(f"ok     {line}, and needs {' and '.join(row.needs)}", flush=True)
            else:
                is_right = False
                print(f"FAILED {line}\n  expected {expected.output[-300:]!r}\n  printed  {result.output[-300:]!r}")
                print(f"  errors   {result.errors[-600:]!r}", flush=True)
    for mode, count in same.items():
        print(f"{count} of {len(arguments.rows)} are the same {mode}")
    return is_right


def main() -> int:
    arguments = parse_arguments()
    if arguments.packages:
        print(*sorted({package for row in arguments.rows for package in getattr(row, arguments.packages)}))
        return 0
    with ExitStack() as stack:
        return 0 if compare(arguments, stack) else 1


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    sys.exit(main())
