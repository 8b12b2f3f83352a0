"""How long do batches with large files take on links of limited speed, beside Dask?

Each machine has a link of 20 Mbit/s to one switch, so that the network is the limit and not the processor: 10 MB stand
for 500 MB at 1 Gbit/s. Each row starts a new cluster with default options, and one slot on each worker. Dask uses no
TLS and stores nothing. It needs Linux, root, iproute2, and the packages mutirao, numpy and dask[distributed].

Exit code: 0; 1 if a target is missed; 2 if something could not be measured.
"""

import argparse
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "support"))

from harness import ISOLATE
from network import REMOTE, Host, finish

MBIT = 20
MB = 1_000_000

# The description, the number of workers, and the target in seconds.
ROWS = {
    "dataset": ("60 jobs of 2 s over one dataset of 10 MB", 12, 19.0),
    "share": ("30 calls of 2 s that share 10 MB", 6, 19.0),
    "shards": ("a second batch of 1 s over each of 18 shards of 3 MB", 6, 5.6),
    "pipeline": ("3 stages of 4 jobs of 3 s, with 6 MB between them", 4, 33.0),
    "overlap": ("8 jobs of 1.67 s, each with 4 MB in and 4 MB out", 1, 22.0),
    "csv": ("a job of 1 s with 8 MB of CSV from a laptop at 4 Mbit/s", 0, 8.0),
}

PRELUDE = """
import numpy, os, sys, time
def noise(megabytes): return numpy.frombuffer(os.urandom(megabytes * 1_000_000), "u1")
def job(data, seconds, megabytes=0): time.sleep(seconds); return noise(megabytes)
"""

SHARE = """
import mutirao
with mutirao.Executor(needs=["remote"]) as pool:
    list(pool.map(job, range(6), [2] * 6))
    began = time.monotonic()
    list(pool.map(job, [pool.share(noise(10))] * 30, [2] * 30))
    print("seconds", time.monotonic() - began)
"""

DASK = """
import distributed
row, workers = sys.argv[1], int(sys.argv[2])
client = distributed.Client(sys.argv[3], timeout=120)
client.wait_for_workers(workers)
client.run(noise, 0)
# Dask's manual demands this for a broadcast.
client.amm.stop()
def each(inputs, *more): return [client.submit(job, data, *more, pure=False) for data in inputs]
shards = client.scatter([noise(3) for _ in range(18)]) if row == "shards" else []
client.gather(each(shards, 1))
began = time.monotonic()
if row in ("dataset", "share"): futures = each([client.scatter(noise(10), broadcast=True)] * 5 * workers, 2)
if row == "shards": futures = each(shards, 1)
if row == "pipeline": futures = each(each(each(range(4), 3, 6), 3, 6), 3)
if row == "overlap": futures = each((client.scatter(noise(4)) for _ in range(8)), 1.67, 4)
if row == "csv": futures = each([client.scatter(open("table.csv", "rb").read())], 1)
client.gather(futures)
print("seconds", time.monotonic() - began)
"""


def time_script(host: Host, script: str, *arguments: object) -> float:
    output = finish(host.start(sys.executable, "-c", PRELUDE + script, *arguments))
    return float(output.rpartition("seconds ")[2].split()[0])


def laptop_with_table(program: str) -> Host:
    laptop = Host(program, MBIT / 5)
    draw = random.Random(1)
    with open(laptop.home / "table.csv", "w") as table:
        for second in range(8 * MB // 42):
            moment = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(second))
            table.write(f"{moment},station-{draw.randrange(40)},{draw.gauss(21, 4):.2f},{draw.randrange(30, 99)},ok\n")
    return laptop


def ours(row: str, master: Host, workers: list[Host]) -> float:
    master.start_lab()
    master.add_workers(workers)
    client = master
    each = ["each", REMOTE]
    if row == "share":
        return time_script(master, SHARE)
    if row == "dataset":
        commands = [[*each, "--dataset", *master.random_files(1, 10 * MB), "sleep 2 # {}", ":::", "1..60"]]
    elif row == "shards":
        commands = [[*each, "--input={}", "sleep 1; test -s {}", ":::", *master.random_files(18, 3 * MB)]]
        master.node(*commands[0])
    elif row == "pipeline":
        write = f"sleep 3; head -c {6 * MB} /dev/urandom >"
        stages = [
            ["--batch=a", "--detach", "--input", *master.random_files(1, 1), write + "{}.a"],
            ["--batch=b", "--detach", "--after=a", "--take={}.a", write + "{}.b"],
            ["--after=b", "--take={}.b", "sleep 3; test -s {}.b"],
        ]
        commands = [[*each, *stage, ":::", "1..4"] for stage in stages]
    elif row == "overlap":
        line = f"sleep 1.67; head -c {4 * MB} /dev/urandom > {{}}.out"
        commands = [[*each, "--input={}", "--output={}.out", line, ":::", *master.random_files(8, 4 * MB)]]
    else:
        client = laptop_with_table(master.program)
        client.node("join", master.invitation("--client", "laptop"))
        commands = [["submit", "--wait", "--input=table.csv", "--", "sleep", "1"]]
    began = time.monotonic()
    for command in commands:
        client.node(*command)
    return time.monotonic() - began


def dask(row: str, master: Host, workers: list[Host]) -> float:
    def start(host: Host, role: str, *options: str) -> None:
        module = f"distributed.cli.dask_{role}"
        host.start(sys.executable, "-m", module, "--host", host.address, "--no-dashboard", *options, is_daemon=True)

    scheduler = f"{master.address}:8786"
    start(master, "scheduler")
    for host in workers or [master]:
        start(host, "worker", scheduler, "--nthreads=1", "--no-nanny", "--local-directory=.")
    client = laptop_with_table(master.program) if row == "csv" else master
    return time_script(client, DASK, row, len(workers) or 1, scheduler)


def measure(program: str, system: str, row: str) -> float:
    command = [*ISOLATE, sys.executable, os.path.abspath(__file__), "--node", program, "--inside", system, row]
    with tempfile.TemporaryDirectory(prefix="links-", ignore_cleanup_errors=True) as directory:
        return float(subprocess.run(command, cwd=directory, stdout=subprocess.PIPE, check=True, timeout=600).stdout)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--node", metavar="PATH", default=os.environ.get("NODE", "mutirao"), help="the program")
    parser.add_argument("--only", choices=ROWS, action="append", help="measure this row; can be repeated")
    parser.add_argument("--smoke", action="store_true", help="one row and no target, to see that it runs")
    parser.add_argument("--inside", nargs=2, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    program = os.path.abspath(shutil.which(arguments.node) or parser.error(f"{arguments.node} is not a program"))
    if arguments.inside:
        system, row = arguments.inside
        # Workers take the first Python on their PATH.
        os.environ["PATH"] = os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]])
        os.environ["MUTIRAO_PROGRAM"] = program
        master, *workers = (Host(program, MBIT) for _ in range(1 + ROWS[row][1]))
        print((ours if system == "mutirao" else dask)(row, master, workers))
        return 0
    code = 0
    print(f"{'seconds':67}{'workers':>8}{'mutirao':>9}{'Dask':>7}{'target':>8}")
    for row in arguments.only or (["csv"] if arguments.smoke else ROWS):
        title, count, target = ROWS[row]
        own, other = (measure(program, system, row) for system in ("mutirao", "Dask"))
        is_missed = own > target and not arguments.smoke
        print(f"{row:10}{title:57}{count or 1:8}{own:9.1f}{other:7.1f}{target:8.1f}{' MISSED' * is_missed}", flush=True)
        code |= is_missed
    return code


if __name__ == "__main__":
    try:
        sys.exit(main())
    except subprocess.SubprocessError as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)
