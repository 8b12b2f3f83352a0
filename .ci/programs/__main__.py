"""Do real programs print the same in a confined job as in an ordinary one?

Each row of rows.toml runs unconfined, confined, and confined where user namespaces are forbidden. Each confined run is
repeated with its errors hidden. No run may differ silently, and only the marked rows may fail or report a denial, which
would send a guest home. A missing program is a failure.

Start it as root. The nodes run as `nobody`, in a network that has only loopback.

Exit code: 0; 1 if a row is wrong; 2 for wrong arguments.
"""

import argparse
import ctypes
import json
import os
import pwd
import re
import runpy
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import tomllib
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path

sys.path.append(os.path.join(os.path.dirname(__file__), "../../benches/support"))

from harness import set_up_loopback, spawn, until
from labs import LONGEST, Lab, output_of

HERE = Path(__file__).resolve().parent
CLONE_NEWNET = 0x40000000
CLONE_NEWUTS = 0x04000000
# What surrounds the script of a row.
STYLES = {"strict": "set -eo pipefail\n{}", "hidden": "(\n{}) 2>/dev/null || true\n"}
WARNING = re.compile("mutirao: warning: the sandbox.*")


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
    may_go_home: bool = False
    further: bool = False

    def group(self) -> str:
        return "further" if self.further else "light" if self.light else "heavy"


@dataclass
class Result:
    code: int
    output: str
    errors: str
    # The warnings of the sandbox, or the reason why a guest went home.
    denials: list[str]


class Verdict(Enum):
    SAME = "same"
    FAILS = "fails"
    DENIED = "reports a denial"
    DIFFERS = "differs silently"


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python3 .ci/programs", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("names", metavar="ROW", nargs="*", help="the name of a row, or `light`, `heavy` or `further` [default: all]")
    add("--node", metavar="PATH", default="target/debug/mutirao", help="the program [default: %(default)s]")
    for source in "pip", "conda":
        purpose = f"an environment with packages of {source}, which `nobody` can read; can be repeated"
        add(f"--{source}", metavar="DIR", type=os.path.abspath, action="append", default=[], help=purpose)
    add("--lender", action="store_true", help="run guests at a neighbour instead of --confine; needs an idle machine")
    add("--rows", metavar="FILE", type=Path, default=HERE / "rows.toml", help="another file of rows")
    add("--packages", choices=["apt", "pip", "conda"], help="only list what the rows need from there")
    arguments = parser.parse_args()
    rows = [Row(name, **fields) for name, fields in tomllib.loads(arguments.rows.read_text()).items()]
    groups = ["light", "heavy", "further"]
    names = set(arguments.names or groups)
    if unknown := names - {*groups, *(row.name for row in rows)}:
        parser.error(f"{arguments.rows.name} has no row {', '.join(sorted(unknown))}")
    arguments.rows = [row for row in rows if names & {row.name, row.group()}]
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
    # Otherwise a lender would withdraw its slots while the other labs work.
    os.environ["MUTIRAO_CPU_TIMES"] = "/dev/null"


def start_lab(stack: ExitStack, lab: Lab, master_options: list[str], worker_options: list[str]) -> Lab:
    stack.callback(lab.stop)
    lab.start(0, 0, "--timeout=60", *master_options)
    options = [f"--master=127.0.0.1:{lab.port}", "--port=0", "--slots=2", "--allow-exec", f"--data-dir={lab.home}/w"]
    options += lab.credentials("worker") + worker_options
    lab.processes.append(spawn(lab.node, f"{lab.name}-w", "worker", *options))
    until(f"{lab.name} has its worker", lambda: lab.has_workers(1))
    return lab


def start_confining(stack: ExitStack, node: str, arguments: argparse.Namespace) -> Lab:
    """Returns a lab whose jobs run confined: on its own worker, or at a lender because that worker stays busy."""
    shares = [f"--share={directory}" for directory in arguments.pip + arguments.conda]
    if not arguments.lender:
        return start_lab(stack, Lab(node), [], ["--confine", *shares])
    home = start_lab(stack, Lab(node, is_protected=True), [], [])
    output_of(home.begin("submit", "--local", "--slots=2", "--job-timeout=none", "--", "sleep", "1d"))
    start_lab(stack, Lab(node, is_protected=True), [f"{home.invite(home.port)},confined=yes"], shares)
    return home


def cancel_returned_guest(lab: Lab) -> str | None:
    """If the job has come home, where it would wait for ever, cancels it and returns the reason."""
    for job in json.loads(output_of(lab.begin("job ls", "--local", "--json", "--status=queued")))["JOBS"]:
        if job.get("ATTEMPT"):
            reason = output_of(lab.begin("why", job["JOB_ID"])).strip().rpartition("has ended: ")[2]
            output_of(lab.begin("job cancel", job["JOB_ID"]))
            return f"went home: {reason}"
    return None


def run(lab: Lab, style: str, is_guest: bool = False) -> Result:
    options = ["--wait", f"--attempts={2 if is_guest else 1}", "--slots=2", "--job-timeout=150", f"--input={style}.sh"]
    # A named batch keeps the job's files out of this directory.
    client = lab.begin("submit", f"--batch=run-{os.urandom(6).hex()}", *options, "--", "bash", f"{style}.sh")
    for _ in range(LONGEST):
        with suppress(subprocess.TimeoutExpired):
            output, errors = client.communicate(timeout=1)
            return Result(client.returncode, output, errors, WARNING.findall(errors))
        if is_guest and (reason := cancel_returned_guest(lab)):
            output, errors = client.communicate(timeout=LONGEST)
            return Result(client.returncode, output, errors, [reason])
    raise TimeoutError(f"a job of {lab.name} does not end")


def judge(expected: Result, confined: Result) -> Verdict:
    if confined.denials:
        return Verdict.DENIED
    if confined.code != 0:
        return Verdict.FAILS
    if confined.output != expected.output:
        return Verdict.DIFFERS
    # A neighbour would throw such a result away.
    if "Permission denied" in confined.errors and "Permission denied" not in expected.errors:
        return Verdict.DENIED
    return Verdict.SAME


def report(title: str, expected: Result, result: Result, may_go_home: bool) -> bool:
    """Prints the verdict on one run, and returns whether it is right."""
    verdict = judge(expected, result)
    is_right = verdict is Verdict.SAME or (may_go_home and verdict is not Verdict.DIFFERS)
    lines = [f"{'ok' if is_right else 'FAILED':6} {title} {verdict.value}", *result.denials]
    if not is_right and not result.denials:
        lines += [f"expected {expected.output[-300:]!r}", f"printed  {result.output[-300:]!r}"]
        lines += [f"errors   {result.errors[-600:]!r}"]
    print(*lines, sep="\n  ", flush=True)
    return is_right


def compare(arguments: argparse.Namespace, stack: ExitStack) -> bool:
    """Prints a line for each row, style and mode, and returns whether all are right."""
    fixture = runpy.run_path(str(HERE / "../../tests/fixtures/confinement.py"))
    home = stack.enter_context(tempfile.TemporaryDirectory(prefix="programs-", ignore_cleanup_errors=True))
    # The account may be unable to reach the checkout.
    os.mkdir(f"{home}/bin")
    shutil.chown(f"{home}/bin", "nobody")
    node = shutil.copy(arguments.node, f"{home}/bin")
    isolate(home)
    pool = stack.enter_context(ThreadPoolExecutor())
    unconfined = start_lab(stack, Lab(node), [], [])
    with_namespaces = start_confining(stack, node, arguments)
    fixture["forbid_user_namespaces"]()
    without_namespaces = start_confining(stack, node, arguments)
    modes = {"with namespaces": with_namespaces, "without namespaces": without_namespaces}

    # The verdicts on the styles of each row, by mode and by the row's name.
    verdicts: dict[str, dict[str, set[Verdict]]] = {mode: {} for mode in modes}
    is_right = True
    for row in arguments.rows:
        environments = (arguments.pip if row.pip else []) + (arguments.conda if row.conda else [])
        path = "".join(f"{shlex.quote(directory)}/bin:" for directory in environments)
        for style, template in STYLES.items():
            Path(f"{style}.sh").write_text(f"PATH={path}$PATH\n{template.format(row.script)}")
        expected = run(unconfined, "strict")
        if expected.code != 0 or not expected.output:
            packages = " ".join(row.apt + row.pip + row.conda)
            print(f"FAILED {row.name} even unconfined; it needs {packages}\n  {expected.errors[-600:]!r}", flush=True)
            is_right = False
            continue
        for style in STYLES:
            runs = {mode: pool.submit(run, lab, style, arguments.lender) for mode, lab in modes.items()}
            for mode, lab in modes.items():
                result = runs[mode].result()
                may_go_home = row.further or row.may_go_home or (lab is without_namespaces and bool(row.needs))
                is_right &= report(f"{row.name:22} {style} {mode:19}", expected, result, may_go_home)
                verdicts[mode].setdefault(row.name, set()).add(judge(expected, result))
    for mode, rows in verdicts.items():
        same = sum(found == {Verdict.SAME} for found in rows.values())
        silent = sum(Verdict.DIFFERS in found for found in rows.values())
        print(f"{mode}: {same} of {len(arguments.rows)} finish confined with the same output, {silent} differ silently")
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
