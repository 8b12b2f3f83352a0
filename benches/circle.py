"""Do the desktops of a circle work like one pool, and what does an idle member cost?

A founder and its members start on this machine, with two slots each and otherwise default options. A batch has three
commands of 3 s for each slot, with an input file, so one pool needs 9 s. Guests get only spare time, so the machine
must be idle. It needs Linux, and runs in a network that has only loopback.

Exit code: 0; 1 if a target is missed; 2 if a result is wrong, or something could not be measured.
"""

import argparse
import contextlib
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
import traceback
from pathlib import Path

sys.path.append(os.path.join(os.path.dirname(__file__), "support"))

from harness import ISOLATE, free_ports, set_up_loopback, until

SLOTS = 2
ROUNDS = 3
SECONDS = 3


def variables(desk: Path) -> dict[str, str]:
    return {"PATH": "/usr/bin:/bin", "HOME": str(desk)}


def run(node: str, desk: Path, *words: str) -> str:
    return subprocess.check_output([node, *words], env=variables(desk), cwd=desk, text=True, timeout=300)


def start(node: str, desk: Path, port: int, *words: str) -> None:
    desk.mkdir()
    options = [f"--name={desk.name}", f"--port={port}", f"--slots={SLOTS}", "--foreground"]
    subprocess.Popen([node, *words, *options], env=variables(desk), stdout=subprocess.DEVNULL)
    until(f"{desk.name} is up", (desk / ".local/state/mutirao/lab/worker.ready").exists)


def batch(node: str, desk: Path, jobs: int) -> float:
    """Returns its time, divided by that of one pool."""
    (desk / "input").write_text("job\n")
    command = f"read word <input; sleep {SECONDS}; echo $word {{}}"
    began = time.monotonic()
    output = run(node, desk, "each", "--neighbours", "--keep-order", "--input=input", command, ":::", f"1..{jobs}")
    assert output.splitlines() == [f"job {number + 1}" for number in range(jobs)]
    return (time.monotonic() - began) / (ROUNDS * SECONDS)


def cpu_seconds(desks: list[Path]) -> list[float]:
    """Of the supervisor and the nodes of each desk, with their threads and children that have ended."""
    ticks = dict.fromkeys((f"HOME={desk}" for desk in desks), 0)
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            for home in ticks.keys() & (process / "environ").read_text().split("\0"):
                ticks[home] += sum(map(int, (process / "stat").read_text().rpartition(")")[2].split()[11:15]))
    assert all(ticks.values()), "a member does not run"
    return [count / os.sysconf("SC_CLK_TCK") for count in ticks.values()]


def idle_percent(desks: list[Path], seconds: int) -> list[float]:
    before = cpu_seconds(desks)
    time.sleep(seconds)
    return [100 * (end - begin) / seconds for begin, end in zip(before, cpu_seconds(desks), strict=True)]


def measure(node: str, members: int, idle_seconds: int) -> bool:
    """Returns whether all targets are met."""
    set_up_loopback()
    alone, *desks = (Path(f"desk{number}").absolute() for number in range(members + 1))
    ports = free_ports(members + 1)
    start(node, alone, ports.pop(), "up")
    start(node, desks[0], ports.pop(), "up")
    invitation = run(node, desks[0], "invite", "--circle=floor", f"--uses={members}").split()[-1]
    for desk in desks[1:]:
        start(node, desk, ports.pop(), "join", invitation)
    time.sleep(SECONDS)
    yardstick, *idle = idle_percent([alone, *desks], idle_seconds)
    jobs = members * SLOTS * ROUNDS
    rows = [
        ("a batch at the founder, time / one pool", batch(node, desks[0], jobs), 1.3),
        ("a batch at another member", batch(node, desks[1], jobs), 1.3),
        ("an idle member, % of a core: the median", statistics.median(idle), 1),
        ("  the highest", max(idle), 1),
        ("  a lab without neighbours", yardstick, 1),
    ]
    print(f"{f'a circle of {members}':42}{'result':>8}{'target':>8}")
    for title, figure, limit in rows:
        print(f"{title:42}{figure:8.2f}{limit:8.2f}")
    return all(figure <= limit for _, figure, limit in rows)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--node", metavar="PATH", default=os.environ.get("NODE", "mutirao"), help="the program [default: $NODE]")
    add("--members", metavar="COUNT", type=int, default=50, help="with the founder [default: 50]")
    add("--smoke", action="store_true", help="three members and no targets; the results are still checked")
    add("--isolated", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    node = os.path.abspath(shutil.which(arguments.node) or parser.error(f"{arguments.node} is not a program"))
    if arguments.members < 2:
        parser.error("--members: expected 2 or more")
    if arguments.isolated:
        is_met = measure(node, 3, 1) if arguments.smoke else measure(node, arguments.members, 60)
        return 0 if is_met or arguments.smoke else 1
    with tempfile.TemporaryDirectory() as work:
        # As the first process, the shell collects the nodes that have ended.
        isolated = [*ISOLATE, "sh", "-c", '"$@"; exit', "sh", sys.executable, "-u", os.path.abspath(__file__)]
        return subprocess.call([*isolated, *sys.argv[1:], f"--node={node}", "--isolated"], cwd=work)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Exception:
        traceback.print_exc()
        sys.exit(2)
