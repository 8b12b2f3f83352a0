"""How busy do slots stay if the disk is slow to sync, or the workers are far away?

Two workers have four slots each, and the jobs sleep. Lent slots belong to a neighbour, and the distance is then between
the two masters. Each figure is the share of the time in which the slots ran a job, as the median of several runs.
It needs Linux, a C compiler and, for Python calls, the package mutirao.

Exit code: 0; 1 if a target is missed; 2 if something could not be measured.
"""

import argparse
import importlib
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "support"))

from labs import Lab, neighbours

WORKERS = 2
SLOTS = 4

# Preloaded into the nodes. DELAY is in microseconds.
SLOW_DISK = """
#include <sys/syscall.h>
#include <unistd.h>
#define SLOW(name) int name(int file) { usleep(DELAY); return syscall(SYS_##name, file); }
SLOW(fsync) SLOW(fdatasync) SLOW(syncfs)
"""


def busy_share(work: float, run: Callable[[], object]) -> float:
    """`work`: the sum of the durations of the jobs, in seconds."""
    began = time.monotonic()
    run()
    return work / (WORKERS * SLOTS) / (time.monotonic() - began)


def commands(lab: Lab, jobs: int) -> float:
    return busy_share(jobs * 0.1, lambda: lab.each(jobs, "--workdir=.", "sleep 0.1 # {}"))


def files(lab: Lab, jobs: int) -> float:
    for number in range(1, jobs + 1):
        Path(f"{number}.in").write_bytes(os.urandom(4000))
    line = "sleep 0.2; cp {}.in {}.out"
    return busy_share(jobs * 0.2, lambda: lab.each(jobs, "--input={}.in", "--output={}.out", line))


def calls(lab: Lab, jobs: int) -> float:
    with importlib.import_module("mutirao").Executor(to=f"127.0.0.1:{lab.port}") as pool:
        # Each executor starts its own processes.
        list(pool.map(time.sleep, [0.1] * 4 * WORKERS * SLOTS))
        return busy_share(jobs * 0.02, lambda: list(pool.map(time.sleep, [0.02] * jobs)))


def mixed(lab: Lab, jobs: int) -> float:
    work = sum(3 if number % 50 == 25 else 0.03 for number in range(1, jobs + 1))
    line = "if [ $(({} % 50)) = 25 ]; then sleep 3; else sleep 0.03; fi"
    return busy_share(work, lambda: lab.each(jobs, "--workdir=.", line))


class Row(NamedTuple):
    title: str
    # Runs this many jobs, and returns the share of the time in which the slots were busy.
    run: Callable[[Lab, int], float]
    jobs: int
    is_lent: bool
    target: float


ROWS = {
    "commands": Row("commands of 0.1 s", commands, 480, False, 0.85),
    "commands-lent": Row("the same on lent slots", commands, 480, True, 0.8),
    "files": Row("commands of 0.2 s with two small files", files, 240, False, 0.85),
    "files-lent": Row("the same on lent slots", files, 240, True, 0.8),
    "calls": Row("Python calls of 20 ms", calls, 2400, False, 0.85),
    "mixed": Row("commands of 30 ms, one in 50 of 3 s", mixed, 500, False, 0),
}


def measure(program: str, row: Row, round_trip: float, jobs: int) -> float:
    os.environ["MUTIRAO_PROGRAM"] = program
    # A lender would take the benchmark for its owner's work.
    os.environ["MUTIRAO_CPU_TIMES"] = os.devnull
    with tempfile.TemporaryDirectory(prefix="latency-") as directory:
        os.chdir(directory)
        if row.is_lent:
            labs = list(neighbours(program, WORKERS, SLOTS, round_trip, "lender")[:2])
        else:
            labs = [Lab(program).start(WORKERS, SLOTS, round_trip=round_trip)]
        try:
            row.run(labs[0], 2 * WORKERS * SLOTS)
            return row.run(labs[0], jobs)
        finally:
            for lab in labs:
                lab.stop()


def main(slow_disk: str) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--node", metavar="PATH", default=os.environ.get("NODE", "mutirao"), help="the program")
    parser.add_argument("--previous", metavar="PATH", help="an earlier release, whose figures follow in brackets")
    parser.add_argument("--only", choices=ROWS, action="append", help="measure this row; can be repeated")
    parser.add_argument("--sync", metavar="MS", type=int, default=10, help="the time of a sync on the slow disk")
    parser.add_argument("--round-trip", metavar="MS", type=int, default=40, help="the distance of the workers")
    parser.add_argument("--rounds", type=int, default=3, help="the number of runs for each figure")
    parser.add_argument("--smoke", action="store_true", help="few jobs and no target, to see that it runs")
    arguments = parser.parse_args()
    names = filter(None, [arguments.node, arguments.previous])
    programs = [os.path.abspath(shutil.which(name) or parser.error(f"{name} is not a program")) for name in names]
    compiler = ["cc", "-shared", "-fPIC", f"-DDELAY={1000 * arguments.sync}", "-xc", "-", "-o", slow_disk]
    subprocess.run(compiler, input=SLOW_DISK, text=True, check=True)
    far = arguments.round_trip / 1000
    conditions = {"neither": ("", 0), "slow disk": (slow_disk, 0), "distant": ("", far), "both": (slow_disk, far)}
    print(" " * 40 + "".join(f"{name:>18}" for name in conditions))
    code = 0
    for row in map(ROWS.__getitem__, arguments.only or ROWS):
        rounds = range(1 if arguments.smoke else arguments.rounds)
        jobs = 16 if arguments.smoke else row.jobs
        print(f"{row.title:40}", end="")
        for library, round_trip in conditions.values():
            os.environ["LD_PRELOAD"] = library
            runs = [[measure(program, row, round_trip, jobs) for program in programs] for _ in rounds]
            own, *previous = map(statistics.median, zip(*runs, strict=True))
            is_missed = own < max([row.target, *(share / 1.05 for share in previous)]) and not arguments.smoke
            cell = f"{own:.0%}" + "".join(f" ({share:.0%})" for share in previous) + " MISSED" * is_missed
            print(f"{cell:>18}", end="", flush=True)
            code |= is_missed
        print()
    return code


if __name__ == "__main__":
    try:
        with tempfile.TemporaryDirectory() as libraries:
            sys.exit(main(f"{libraries}/slow-disk.so"))
    except (RuntimeError, subprocess.SubprocessError) as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)
