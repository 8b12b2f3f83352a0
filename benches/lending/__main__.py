"""How close does lending come to one shared pool of workers?

Each workload runs on a fresh cluster, whose size is given as masters x workers x slots. Where they are installed, it
also runs on HyperQueue and Dask, as one pool with the same slots. All jobs sleep. Start-up is not counted.

  ideal           seconds for the same jobs in one pool without overhead, first come, first served
  each system     its time from the first submission until the last job has ended, divided by the ideal
  first borrowed  from the first submission until a job began on a slot of another master

In the rows "owner", a master gets jobs while its slots are lent to jobs of 5 s. Only its jobs are measured, and the
ideal is its own farm, had it lent nothing. A pool has no owners, so HyperQueue and Dask skip these rows.

In the rows "helper", 64 commands of 1 s with an input of 4 MB run on one farm, and then with a neighbour that is
imperfect in some way. The ratio is time with help / time alone. In "is slow", 16 commands of 3 s take ten times as long
at the helper. In "is busy", 6 commands compute for 2 s, each farm has one core, and the helper's owner uses all of it.

Exit code: 0; 1 if a ratio of mutirao is above --most; 2 if something could not be measured.
"""

import argparse
import os
import shutil
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from importlib.util import find_spec

sys.path.append(os.path.join(os.path.dirname(__file__), "../support"))

import helpers
from harness import can_isolate
from system import Timing
from trial import Trial
from workloads import WORKLOADS, Workload

SYSTEMS = ["mutirao", "hyperqueue", "dask"]

# Seconds between the beginnings of trials that run side by side, because a submission needs the CPU.
STAGGER = 0.7

# The timing of each trial, or why it has none, by title of the workload and system.
Results = dict[tuple[str, str], Timing | str]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python3 benches/lending", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--node", metavar="PATH", default=os.environ.get("NODE", "mutirao"), help="the program [default: $NODE]")
    add("--only", metavar="TEXT", action="append", help="only rows whose title contains this; can be repeated")
    add("--systems", metavar="NAME", nargs="+", choices=SYSTEMS, default=SYSTEMS, help=f"some of {', '.join(SYSTEMS)}")
    add("--side-by-side", metavar="COUNT", type=int, default=1, help="workloads that run at a time [default: 1]")
    add("--apart", action="store_true", help="run the systems one after the other, not side by side")
    add("--most", metavar="RATIO", type=float, default=float("inf"), help="the highest ratio of mutirao that passes")
    add("options", metavar="-- OPTION", nargs="*", help="options of every master")
    arguments = parser.parse_args()
    if arguments.side_by_side < 1:
        parser.error("--side-by-side: expected 1 or more")
    arguments.loads = [load for load in WORKLOADS if any(text in load.title() for text in arguments.only or [""])]
    arguments.kinds = [it for it in helpers.KINDS if any(text in f"helper {it}" for text in arguments.only or [""])]
    if not arguments.loads and not arguments.kinds:
        titles = [load.title() for load in WORKLOADS] + [f"helper {kind}" for kind in helpers.KINDS]
        parser.error("--only: no row has such a title; they are:\n" + "\n".join(titles))
    node = shutil.which(arguments.node)
    if not node and "mutirao" in arguments.systems:
        parser.error(f"{arguments.node} is not a program; give its path with --node or NODE")
    arguments.node = os.path.abspath(node or "")
    return arguments


def why_missing(system: str) -> str | None:
    if system == "dask" and not find_spec("distributed"):
        return "it is not installed (pip install 'dask[distributed]')"
    if system == "hyperqueue" and not find_spec("hyperqueue"):
        return "it is not installed (pip install hyperqueue)"
    if system == "hyperqueue" and not can_isolate():
        return "its server would take commands on all interfaces, and `unshare` cannot give it a network of its own"
    return None


def run_side_by_side(loads: list[Workload], systems: list[str], node: str, options: list[str]) -> Results:
    """Starts all clusters first, so that no start-up disturbs a measurement."""
    pairs = [(load, system) for load in loads for system in systems if system == "mutirao" or not load.is_of_owner]
    with ExitStack() as stack:
        trials = {
            (load.title(), system): stack.enter_context(closing(Trial(load, system, node, options)))
            for load, system in pairs
        }
        for trial in trials.values():
            trial.wait_until_ready()
        for number, trial in enumerate(trials.values()):
            trial.begin(number * STAGGER)
        return {key: trial.timing() or str(trial.error) for key, trial in trials.items()}


def print_row(title: str, ideal: str, ratios: list[str], borrowed: str) -> None:
    print(f"{title:37}{ideal:>7}{''.join(f'{ratio:>12}' for ratio in ratios)}{borrowed:>16}", flush=True)


def report(load: Workload, systems: list[str], results: Results, most: float) -> int:
    """Prints the row of a workload, and returns its exit code."""
    code = 0
    ratios = []
    borrowed = "-"
    for system in systems:
        result = results.get((load.title(), system))
        if result is None:
            ratios.append("-")
        elif isinstance(result, str):
            print(f"{load.title()}: {system} was not measured: {result}", file=sys.stderr)
            ratios.append("failed")
            code = 2
        else:
            ratio = result.last_end / load.ideal()
            ratios.append(f"{ratio:.3f}")
            if system == "mutirao" and ratio > most:
                code = max(code, 1)
            if system == "mutirao" and not load.is_of_owner:
                borrowed = "never" if result.first_borrowed is None else f"{result.first_borrowed * 1000:.0f} ms"
    print_row(load.title(), f"{load.ideal():.1f} s", ratios, borrowed)
    return code


def report_helpers(arguments: argparse.Namespace) -> int:
    """Measures and prints the rows of helpers, and returns their exit code."""
    if not can_isolate():
        print("the rows of helpers are left out: `unshare` cannot give them a network and a disk of their own")
        return 0
    code = 0
    print_row("", "alone", ["with help"], "")
    with ThreadPoolExecutor(arguments.side_by_side) as pool:
        for kind, result in pool.map(lambda kind: (kind, helpers.measure(arguments.node, kind)), arguments.kinds):
            if isinstance(result, str):
                print(f"helper {kind} was not measured: {result}", file=sys.stderr)
                code = 2
                continue
            alone, helped = result
            print_row(f"helper {kind}", f"{alone:.1f} s", [f"{helped / alone:.3f}"], "")
            code = max(code, int(helped / alone > arguments.most))
    return code


def main() -> int:
    arguments = parse_arguments()
    systems = []
    for system in dict.fromkeys(arguments.systems):
        if why := why_missing(system):
            print(f"{system} is left out: {why}")
        else:
            systems.append(system)
    if not systems:
        return 2
    code = 0
    if arguments.loads:
        print_row("workload", "ideal", systems, "first borrowed")
    for first in range(0, len(arguments.loads), arguments.side_by_side):
        loads = arguments.loads[first : first + arguments.side_by_side]
        results: Results = {}
        for together in [[system] for system in systems] if arguments.apart else [systems]:
            results |= run_side_by_side(loads, together, arguments.node, arguments.options)
        for load in loads:
            code = max(code, report(load, systems, results, arguments.most))
    if arguments.kinds and "mutirao" in systems:
        code = max(code, report_helpers(arguments))
    return code


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(2)
