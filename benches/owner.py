"""How much do guests slow down an owner who works in another control group, as after a login with SSH?

The owner computes on all cores, first alone, and then after guests have filled all slots. The lender's nodes and the
owner are in two sibling groups of the CPU controller, between which the priority of a process has no effect.
It needs root and an idle machine.

Exit code: 0; 1 if the ratio is above --most, or if it could not be measured; 2 for wrong arguments.
"""

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

sys.path.append(os.path.join(os.path.dirname(__file__), "support"))

from harness import until
from labs import Lab

CORES = len(os.sched_getaffinity(0))

# A Python program that uses as many seconds of CPU as its argument says.
COMPUTE = "import sys, time\nwhile time.process_time() < float(sys.argv[1]): sum(range(10000))"

# A guest takes this name when it begins, so that it can be told from the processes that start it.
GUEST_NAME = "busy-guest"
GUEST = f"import ctypes\nPR_SET_NAME = 15\nctypes.CDLL(None).prctl(PR_SET_NAME, b'{GUEST_NAME}')\n{COMPUTE}"


def make_group(stack: ExitStack, name: str) -> Path:
    """Makes a control group of version 1 or 2, and returns the file that lists its processes."""
    version_1 = Path("/sys/fs/cgroup/cpu")
    group = (version_1 if version_1.is_dir() else version_1.parent) / f"mutirao-bench-{os.getpid()}-{name}"
    group.mkdir()
    stack.callback(group.rmdir)
    if not (group / "cpu.shares").exists() and not (group / "cpu.weight").exists():
        raise RuntimeError(f"{group.parent} has no CPU controller")
    members = group / "cgroup.procs"
    stack.callback(until, f"{group} is empty", lambda: not members.read_text())
    return members


def count_guests(members: Path) -> int:
    pids = ",".join(members.read_text().split())
    return subprocess.check_output(["ps", "-o", "comm=", "-p", pids], text=True).split().count(GUEST_NAME)


def time_owner(stack: ExitStack, members: Path, seconds: float) -> float:
    begin = time.monotonic()
    processes = [subprocess.Popen([sys.executable, "-c", COMPUTE, str(seconds)]) for _ in range(CORES)]
    for process in processes:
        stack.callback(process.kill)
        members.write_text(str(process.pid))
    if any(process.wait() for process in processes):
        raise RuntimeError("the owner's computation has failed")
    return time.monotonic() - begin


def measure(stack: ExitStack, node: str, seconds: float) -> tuple[float, float]:
    """The owner's times alone and beside guests."""
    os.chdir(stack.enter_context(tempfile.TemporaryDirectory(prefix="owner-", ignore_cleanup_errors=True)))
    owner_group = make_group(stack, "owner")
    lender_group = make_group(stack, "lender")
    alone = time_owner(stack, owner_group, seconds)

    borrower = Lab(node, is_protected=True)
    lender = Lab(node, is_protected=True)
    stack.callback(borrower.stop)
    stack.callback(lender.stop)
    borrower.start(0, 0)
    # The lender starts inside its group, so that all its children are there too.
    lender.node = str(lender.home / "in-group")
    os.environ["BENCH_NODE"] = node
    Path(lender.node).write_text(f'#!/bin/sh -e\necho $$ >{lender_group}\nexec "$BENCH_NODE" "$@"\n')
    Path(lender.node).chmod(0o755)
    lender.start(1, CORES, borrower.invite(borrower.port) + ",confined=yes")
    Path("guest.py").write_text(GUEST)
    command = f"/usr/bin/python3 guest.py {2 * seconds + 120} {{}}"
    stack.callback(borrower.begin("each", "--input=guest.py", command, ":::", f"1..{CORES}").kill)
    until("guests fill all slots", lambda: count_guests(lender_group) == CORES)
    return alone, time_owner(stack, owner_group, seconds)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--node", metavar="PATH", type=os.path.abspath, required=True, help="the program")
    add("--seconds", type=float, default=30, help="the owner's CPU time on each core [default: 30]")
    add("--most", metavar="RATIO", type=float, default=float("inf"), help="the highest ratio that passes")
    arguments = parser.parse_args()
    if os.getuid() != 0:
        parser.error("only root can make control groups")
    with ExitStack() as stack:
        alone, beside = measure(stack, arguments.node, arguments.seconds)
    print(f"the owner takes {alone:.1f} s alone, and {beside:.1f} s beside guests: {beside / alone:.3f} times")
    return int(beside / alone > arguments.most)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    sys.exit(main())
