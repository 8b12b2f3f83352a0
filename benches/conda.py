"""Does a neighbour that has neither R nor your Python help with `--conda`, and what does that cost?

R and Python come from conda-forge, and are also installed by hand. Then two invited labs with one slot each start in a
network that has only loopback. Their results must be those of a local run, and the confined neighbour must do a share.
The figures are for jobs at the neighbour. It needs Linux, micromamba, and 8 GB in $TMPDIR.

Exit code: 0; 1 if a target is missed; 2 if a result is wrong, or something could not be measured.
"""

import argparse
import csv
import itertools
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

from harness import ISOLATE, free_ports, set_up_loopback

SCRIPT = Path(__file__).resolve()
PYTHON = "3.12" if Path("/usr/bin/python3.13").exists() else "3.13"

FILES = {
    "r.yml": "channels: [conda-forge]\ndependencies: [r-base, r-jsonlite]\n",
    "python.yml": "channels: [conda-forge]\ndependencies: [numpy]\n",
    "fit.R": """
set.seed(as.integer(commandArgs(TRUE)[1]))
x <- rnorm(1000)
y <- 2 * x + rnorm(1000)
cat(R.version.string, jsonlite::toJSON(coef(lm(y ~ x)), digits = 12), "\\n")
""",
    "fit.py": """
import sys, time, mutirao, numpy

def fit(seed):
    time.sleep(0.1)
    x, noise = numpy.random.default_rng(seed).normal(size=(2, 1000))
    return sys.version, sum([0.1] * 10), numpy.polyfit(x, 2 * x + noise, 1).round(12).tolist()

batch, count, *needs = sys.argv[1:]
with mutirao.Executor(conda="python.yml", batch=batch, needs=needs) as pool:
    assert list(pool.map(fit, range(int(count)))) == list(map(fit, range(int(count))))
""",
}

FIT = ["--input=fit.R", "Rscript fit.R {}", ":::"]


def run(*command: str, **variables: str) -> str:
    return subprocess.check_output(command, env={**os.environ, **variables}, text=True, timeout=900)


def download(node: str) -> None:
    """Does all that needs a network."""
    for name, text in FILES.items():
        Path(name).write_text(text)
    create = ["micromamba", "create", "--yes", "--quiet"]
    run(*create, "--prefix=./r", "--file=r.yml")
    run(*create, "--prefix=./python", "--file=python.yml", f"python={PYTHON}", "cloudpickle")
    run(node, "tool", "conda", "r.yml")
    run(node, "tool", "conda", "python.yml", f"--python={PYTHON}")


def at_neighbour(node: str, *words: str) -> None:
    run(node, *words, PATH="/usr/bin:/bin", XDG_STATE_HOME=os.path.abspath("rui"))


def start_labs(node: str) -> None:
    set_up_loopback()
    if os.path.isdir("/usr/lib/R"):
        run("mount", "-t", "tmpfs", "none", "/usr/lib/R")
    ports = free_ports(2)
    options = ["--host=127.0.0.1", "--autostart=false", "--slots=1"]
    run(node, "up", "--name=home", f"--port={ports[0]}", "--has=home", *options)
    invitation = run(node, "invite", "--neighbour=rui").split()[-1]
    at_neighbour(node, "join", invitation, "--name=rui", f"--port={ports[1]}", "--has=rui", *options)
    probe = f"(Rscript -e 1 || python{PYTHON} -V) >/dev/null 2>&1 || echo {{}}"
    assert run(node, "each", "--needs=rui", "--workdir=.", probe, ":::", "neither") == "neither\n"


def moved() -> int:
    """The bytes between all processes so far, with the headers of TCP and IP."""
    return int(Path("/proc/net/dev").read_text().partition("lo:")[2].split()[0])


def arrivals(node: str, software: str, jobs: int) -> list[float]:
    """Runs R at the neighbour, and returns the seconds from the start to each result."""
    begun = time.monotonic()
    with subprocess.Popen([node, "each", "--needs=rui", software, *FIT, f"1..{jobs}"], stdout=subprocess.PIPE) as each:
        times = [time.monotonic() - begun for _ in each.stdout or ()]
    assert each.returncode == 0 and len(times) == jobs
    return times


def check_share(node: str, batch: str) -> None:
    rows = list(csv.DictReader(run(node, "batch", "results", "--table", batch).splitlines()))
    share = sum("rui" in row["worker"] for row in rows)
    print(f"{batch}: the results are those of a local run, and the neighbour has made {share} of {len(rows)}")
    assert share >= len(rows) / 5, "the neighbour has not done its share"


def check_examples(node: str, jobs: int) -> None:
    """Both workers install first, because a short batch would end without the slower one."""
    before = moved()
    [first] = arrivals(node, "--conda=r.yml", 1)
    print(f"first run: a result after {first:.1f} s, {(moved() - before) / 1e6:.0f} MB moved")
    run(node, "each", "--conda=r.yml", "--needs=home", *FIT, "1")
    local = "".join(run("r/bin/Rscript", "fit.R", str(seed + 1)) for seed in range(jobs))
    assert run(node, "each", "--conda=r.yml", "--batch=R", "--keep-order", *FIT, f"1..{jobs}") == local
    check_share(node, "R")
    package = str(SCRIPT.parent.parent / "python")
    for arguments in (["first", "1", "rui"], ["second", "1", "home"], ["Python", str(jobs)]):
        run("python/bin/python", "fit.py", *arguments, PYTHONPATH=package, MUTIRAO_PROGRAM=node)
    check_share(node, "Python")


def measure(node: str, rounds: int) -> bool:
    """Returns whether all targets are met."""
    at_neighbour(node, "up", f"--share={os.path.abspath('r')}")
    ways = ["--conda=r.yml", f"--env=PATH={os.path.abspath('r/bin')}:/usr/bin:/bin"]
    # This waits until the restarted neighbour lends again.
    arrivals(node, ways[1], 1)
    figures: dict[str, list[tuple[float, float, float]]] = {way: [] for way in ways}
    for way in ways * rounds:
        before = moved()
        times = arrivals(node, way, 10)
        job = statistics.median(later - earlier for earlier, later in itertools.pairwise(times))
        figures[way].append((times[0], (moved() - before) / 1e6, job * 1000))
    sent, by_hand = ([statistics.median(column) for column in zip(*figures[way], strict=True)] for way in ways)
    limits = {"first result, s": 2, "moved, MB": 1, "one job, ms": by_hand[2] + 20}
    print(f"\n{'a further run of 10 jobs':26}{'--conda':>10}{'by hand':>10}{'target':>10}")
    for (name, limit), ours, theirs in zip(limits.items(), sent, by_hand, strict=True):
        print(f"{name:26}{ours:10.2f}{theirs:10.2f}{limit:10.2f}")
    return all(figure <= limit for figure, limit in zip(sent, limits.values(), strict=True))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--node", metavar="PATH", default=os.environ.get("NODE", "mutirao"), help="the program [default: $NODE]")
    add("--smoke", action="store_true", help="one round and no targets; the results and the shares are still checked")
    add("--isolated", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    node = os.path.abspath(shutil.which(arguments.node) or parser.error(f"{arguments.node} is not a program"))
    if arguments.isolated:
        start_labs(node)
        check_examples(node, 30)
        return 0 if measure(node, 1 if arguments.smoke else 5) or arguments.smoke else 1
    with tempfile.TemporaryDirectory() as work:
        os.chdir(work)
        for name in [name for name in os.environ if name.startswith("NODE_")]:
            del os.environ[name]
        # The neighbour must not take the jobs at home for programs of its owner.
        os.environ.update(XDG_STATE_HOME=f"{work}/home", XDG_CACHE_HOME=f"{work}/cache", MUTIRAO_CPU_TIMES=os.devnull)
        os.environ["NODE_NEIGHBOURS"] = "1"
        download(node)
        # As the first process, the shell collects the nodes that have ended.
        isolated = [*ISOLATE, "sh", "-c", '"$@"; exit', "sh", sys.executable, "-u", str(SCRIPT)]
        return subprocess.call([*isolated, *sys.argv[1:], f"--node={node}", "--isolated"])


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Exception:
        traceback.print_exc()
        sys.exit(2)
