"""What do the files of jobs cost in bytes, time and memory?

Each row runs on fresh nodes with default options, beside its yardstick. Start-up is not counted. Timed rounds of the
two alternate, and their ratio is the median over the pairs. The data is random, and the results of jobs are checked.
It needs Linux, rsync, and 15 GB in $TMPDIR.

Exit code: 0; 1 if a target is missed; 2 if something could not be measured.
"""

import argparse
import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import traceback

sys.path.append(os.path.join(os.path.dirname(__file__), "../support"))

from harness import ISOLATE, can_isolate, set_up_loopback
from rows import ROWS, Settings


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python3 benches/files",
        description=__doc__,
        epilog="rows:\n" + "\n".join(f"  {name:11}{row.__doc__}" for name, row in ROWS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--node", metavar="PATH", default=os.environ.get("NODE", "mutirao"), help="the program [default: $NODE]")
    add("--previous", metavar="PATH", help="an earlier release, for the row `replace` [default: the same program]")
    add("--only", metavar="ROW", action="append", choices=ROWS, help="only this row; can be repeated")
    add("--rounds", metavar="COUNT", type=int, help="pairs of timed rounds [default: 3, or 1 with --smoke]")
    add("--smoke", action="store_true", help="tiny sizes and no targets, to see that everything runs")
    # Given to the process of one row.
    add("--network", choices=["own", "shared"], help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.rounds is None:
        arguments.rounds = 1 if arguments.smoke else 3
    if arguments.rounds < 1:
        parser.error("--rounds: expected 1 or more")
    node = shutil.which(arguments.node)
    if not node:
        parser.error(f"{arguments.node} is not a program; give its path with --node or NODE")
    if not shutil.which("rsync"):
        parser.error("rsync is not installed")
    arguments.node = os.path.abspath(node)
    arguments.previous = os.path.abspath(arguments.previous or node)
    return arguments


def print_line(title: str, ours: str, yardstick: str, ratio: str, target: str) -> None:
    print(f"{title:56}{ours:>12}{yardstick:>12}{ratio:>8}  {target}".rstrip(), flush=True)


def measure(name: str, settings: Settings) -> int:
    """Prints the figures of a row, and returns its exit code. Its nodes are left running."""
    code = 0
    try:
        for figure in ROWS[name](settings):
            target = ""
            if figure.target and not settings.smoke:
                target = f"{figure.target}: {'met' if figure.is_met() else 'MISSED'}"
                code = max(code, int(not figure.is_met()))
            ours, yardstick = (f"{value:.{3 if value < 10 else 1}f} {figure.unit}" for value in figure.medians())
            print_line(f"  {figure.title}", ours, yardstick, f"{figure.ratio():.3f}", target)
    except Exception:
        print(f"{name} was not measured: {traceback.format_exc()}", file=sys.stderr)
        return 2
    return code


def measure_apart(name: str, settings: Settings) -> int:
    """Gives a row a process group, a directory and if possible a network, and removes all of them afterwards."""
    command = [sys.executable, os.path.abspath(__file__), f"--only={name}", f"--node={settings.node}"]
    command += [f"--previous={settings.previous}", f"--rounds={settings.rounds}"]
    command += ["--smoke"] if settings.smoke else []
    command = [*ISOLATE, *command, "--network=own"] if can_isolate() else [*command, "--network=shared"]
    with tempfile.TemporaryDirectory(prefix="files-", ignore_cleanup_errors=True) as directory:
        variables = {**os.environ, "TMPDIR": directory}
        row = subprocess.Popen(command, cwd=directory, env=variables, stdin=subprocess.DEVNULL, start_new_session=True)
        try:
            return row.returncode if row.wait() in (0, 1) else 2
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(row.pid, signal.SIGKILL)
            row.wait()


def main() -> int:
    arguments = parse_arguments()
    settings = Settings(arguments.node, arguments.rounds, arguments.smoke, arguments.previous)
    if arguments.network == "own":
        set_up_loopback()
    if arguments.network:
        return measure(arguments.only[0], settings)
    if not can_isolate():
        print("`unshare` cannot make a network, so the row `edit` also counts what other programs send on loopback")
    print_line("", "mutirao", "yardstick", "ratio", "target")
    code = 0
    for name in arguments.only or ROWS:
        print(f"{name}: {ROWS[name].__doc__}", flush=True)
        code = max(code, measure_apart(name, settings))
    return code


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    signal.signal(signal.SIGHUP, signal.default_int_handler)
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(2)
