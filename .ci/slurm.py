"""Runs a batch with files through `--slurm` and as a Slurm array, checks the results, and prints the times.

`.ci/recipes PROGRAM slurm` starts it in an empty home directory, beside a private Slurm.
"""

import shutil
import subprocess
import time
from collections import defaultdict
from datetime import datetime
from pathlib import Path

JOBS = 200
MOST = 4
CORES = 2
IDLE_SECONDS = 5

JOB = """#!/bin/sh
number=${2:-$SLURM_ARRAY_TASK_ID}
began=$(date +%s.%N)
sleep "$1"
mkdir -p out
echo $(($(cat "in/$number") * 2)) "$SLURM_JOB_ID" "$began" "$(date +%s.%N)" >"out/$number"
"""

Span = tuple[float, float]


def shell(line: str) -> str:
    return subprocess.run(line, shell=True, check=True, text=True, stdout=subprocess.PIPE).stdout


def wait_for_empty_queue() -> None:
    while shell("squeue --noheader"):
        time.sleep(0.5)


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


def check_down() -> None:
    """`down` ends a busy allocation, and leaves the other jobs of the account alone."""
    other = shell("sbatch --parsable --hold --wrap true")
    shell("node submit -- sh -c 'touch ~/started; sleep 100'")
    while not Path("started").exists():
        time.sleep(0.2)
    name = shell("squeue --noheader --states=RUNNING --format=%j").split()[0]
    directories = list(Path("/tmp").glob(f"{name}-*"))
    shell("node down")
    assert shell("squeue --noheader --format=%i") == other
    assert directories and not any(map(Path.exists, directories)), directories


def main() -> None:
    Path("job").write_text(JOB)
    Path("in").mkdir()
    for number in range(1, JOBS + 1):
        Path(f"in/{number}").write_text(str(number * 7))
    up = f"node up --autostart=false --slurm {MOST} --end-when-idle {IDLE_SECONDS}"
    assert "invalid partition" in shell(f"! {up} --sbatch --partition=absent 2>&1")
    shell(f"{up} --sbatch '--cpus-per-task={CORES} --time=1 --export=NONE'")
    for seconds, expires in [(2.5, True), (0.2, False)]:
        print(f"{JOBS} jobs of {seconds} s on {MOST * CORES} cores")
        run_batch(seconds, expires)
        run_array(seconds)
    shell("node doctor >&2")
    check_down()


if __name__ == "__main__":
    main()
