"""Checks `--slurm` against a real Slurm. `.ci/recipes PROGRAM slurm [CHECK]...` starts it; the default is all."""

import sys
import time
from pathlib import Path

import slurm_scripts
import slurm_timing
from slurm_cluster import join_through_tunnel, run, shell, start, wait_for, wait_for_empty_queue, write


def allocations() -> int:
    return shell("squeue --noheader --states=all --format=%j").count("mutirao-")


def relay() -> None:
    """Files, a running job and the clients of a second login node all use one tunnel, also across a crash."""
    shell("node up --slurm 1 --sbatch '-t 10 -c 2 --signal=B:USR1'; head -c 20M /dev/urandom > large")
    shell("node submit --input large --output copy -- cp large copy; cmp large copy", "desk")
    assert "relays" in run("node doctor").stdout
    job = shell("node submit -- sh -c 'echo >>ran; until [ -e go ]; do sleep 1; done'", "login2").split()[0]
    wait_for("test -e ran")
    shell("scancel --batch --signal USR1 $(squeue -h -o %i); kill -9 $(pgrep -f '[-]-supervise=.*lab-login')")
    assert shell("node submit --wait -- hostname", "desk") in ("c1\n", "c2\n")
    shell(f"touch go; node job show --wait=60 {job}", "login2")
    assert Path("ran").read_text() == "\n"
    for command in ("up", "down", "down --leave"):
        done = run(f"node {command}", "login2")
        assert done.returncode != 0 and "on the login node login;" in done.stderr, done


def memory() -> None:
    """A job that outgrows its allocation fails alone, although Slurm would cancel the whole allocation for that."""
    write("grow", "#!/usr/bin/python3\nimport time\nkept = [time.sleep(0.04) or b'x' * 5**10 for _ in range(150)]\n")
    before = allocations()
    shell("node up --slurm 1 --sbatch '-t 10 -c 2 --mem=500M'")
    for launcher in ("", "srun"):
        done = run(f"node submit --wait -- {launcher} ./grow")
        assert done.returncode != 0 and "out of memory" in done.stderr, done
    assert allocations() == before + 1


def waste() -> None:
    """`doctor` explains allocations that cannot start, and no more are requested for a batch that fails in them."""
    shell("node up --allow-exec; mkdir /run/unshared/project", "desk")
    shell("cd /run/unshared/project; node each --detach --batch away 'ls; sleep 2 #{}' ::: 1..200", "desk")
    before = allocations()
    shell("node up --slurm 1 --sbatch '-t 10 -c 2' --end-when-idle 5m")
    wait_for("node doctor | grep 'would not help.*cannot find or access the directory'")
    wait_for_empty_queue()
    assert allocations() == before + 2
    shell("node up --sbatch '-t 90'")
    wait_for("node doctor | grep PartitionTimeLimit", "desk")
    shell("node batch cancel away; node up --now --allow-exec=false", "desk")


def down() -> None:
    """`down` ends a busy allocation, and leaves the other jobs of the account alone."""
    assert "invalid partition" in run("node up --sbatch --partition=absent").stderr
    other = shell("sbatch --parsable --hold --wrap true")
    shell("node up --sbatch '-t 10'; node submit -- sh -c 'touch ~/started; sleep 100'")
    wait_for("test -e started")
    directories = list(Path("/run/local").glob("*/mutirao-*"))
    shell("node down")
    assert shell("squeue --noheader --format=%i") == other
    assert directories and not any(map(Path.exists, directories)), directories
    shell(f"scancel {other}")


def main() -> None:
    start()
    join_through_tunnel()
    for check in (slurm_scripts.compare, relay, memory, waste, down, slurm_timing.batches, slurm_timing.backlog):
        if check.__name__ in sys.argv or len(sys.argv) == 1:
            began = time.monotonic()
            check()
            shell("node down")
            print(f"{check.__name__}: passed in {time.monotonic() - began:.0f} s")


if __name__ == "__main__":
    main()
