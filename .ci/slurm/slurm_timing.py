"""Runs a batch with files through `--slurm` and as a Slurm array, checks the results, and prints the times."""

import shutil
import time
from collections import defaultdict
from datetime import datetime
from pathlib import Path

from slurm_cluster import shell, wait_for_empty_queue, write

JOBS = 300
MOST = 6
CORES = 2
IDLE_SECONDS = 5

JOB = """#!/bin/sh
number=${2:-$SLURM_ARRAY_TASK_ID}
began=$(date +%s.%N)
sleep "$1"
mkdir -p out
echo $(($(cat "in/$number") * 2)) "${MUTIRAO_ALLOCATION:-none}" "$began" "$(date +%s.%N)" >"out/$number"
"""

Span = tuple[float, float]


def take_results() -> dict[str, list[Span]]:
    """Checks and removes the outputs. Returns when the jobs ran, by their allocation."""
    runs = defaultdict(list)
    for number in range(1, JOBS + 1):
        result, allocation, began, ended = Path(f"out/{number}").read_text().split()
        assert int(result) == number * 14, f"job {number} has the result {result}"
        runs[allocation].append((float(began), float(ended)))
    shutil.rmtree("out")
    return runs


def covered(spans: list[Span]) -> float:
    """The time in which at least one of the jobs ran."""
    total = reached = 0.0
    for began, ended in sorted(spans):
        total += max(0, ended - max(began, reached))
        reached = max(reached, ended)
    return total


def held_since(start: float) -> list[float]:
    """How long each allocation has lasted that began after this time."""
    rows = shell("squeue --noheader --states=COMPLETED,TIMEOUT,FAILED --format='%S %e'").splitlines()
    spans = [[datetime.fromisoformat(word).timestamp() for word in row.split()] for row in rows]
    return [ended - began for began, ended in spans if began >= int(start) and ended > start]


def run_batch(seconds: float, expires: bool) -> None:
    start = time.time()
    shell(f"node each --input job --input 'in/{{}}' --output 'out/{{}}' 'sh job {seconds} {{}}' ::: $(seq {JOBS})")
    took = time.time() - start
    wait_for_empty_queue()
    runs = take_results()
    held = held_since(start)
    assert len(runs) > 1, "only one allocation has worked"
    assert not expires or (len(runs) > MOST and max(held) > 45), f"no allocation has expired: {held}"
    members = shell("node member ls")
    assert "-slurm-" not in members and "ABSENT" not in members, members
    idle = sum(held) - sum(map(covered, runs.values()))
    print(f"  --slurm: {took:.1f} s; {len(held)} allocations held for {sum(held):.0f} s, and idle for {idle:.0f} s")


def run_array(seconds: float) -> None:
    start = time.time()
    shell(f"sbatch --array=1-{JOBS} --output=/dev/null job {seconds}")
    wait_for_empty_queue()
    end = max(ended for spans in take_results().values() for _, ended in spans)
    print(f"  array:   {end - start:.1f} s")


def batches() -> None:
    write("job", JOB)
    for number in range(1, JOBS + 1):
        write(f"in/{number}", str(number * 7))
    shell(f"node up --slurm {MOST} --end-when-idle {IDLE_SECONDS} --sbatch '-c {CORES} --time=1 --export=NONE'")
    for seconds, expires in [(2.5, True), (0.2, False)]:
        print(f"{JOBS} jobs of {seconds} s on {MOST * CORES} cores")
        run_batch(seconds, expires)
        run_array(seconds)


def backlog() -> None:
    """Measures how long it takes until twelve jobs run, if each allocation first waits in Slurm's queue for 40 s."""
    write("meet", "#!/bin/sh\nmktemp -p $1\nuntil [ $(ls $1 | wc -l) = 12 ]; do sleep 0.5; done\n")
    shell("mkdir ours array; node up --slurm 12 --end-when-idle 3 --sbatch '-c 1 -t 10 --begin=now+40'")
    for name, line in [
        ("ours", "node each './meet ours {}' ::: 1..12"),
        ("array", "sbatch --begin=now+40 --array=1-12 --output=/dev/null meet array"),
    ]:
        start = time.time()
        shell(line)
        wait_for_empty_queue()
        print(f"  {name}: {max(path.stat().st_mtime for path in Path(name).iterdir()) - start:.0f} s")
