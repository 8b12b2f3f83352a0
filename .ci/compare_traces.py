#!/usr/bin/env python3
"""Checks that two builds behave identically in the simulator, for example before and after a refactoring.

A trace is the log of all simulated nodes for one world and one seed, followed by the simulator's counters.

Exit code: 0 if all traces are equal; 1 if one differs or is empty, or a simulation fails; 2 for wrong arguments.
"""

import argparse
import re
import shlex
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import product, zip_longest

WORLDS = ["registry", "farm", "cuts", "group", "loans", "copies", "fleet"]
# The only part of the output that the seed does not determine.
ELAPSED_TIME = re.compile(r", [\d.]+ s(?=: all invariants hold)")
CONTEXT_LINES = 3


class SimulationError(Exception):
    """A simulation has not produced a trace."""


def record_trace(program: str, world: str, seed: int) -> list[str]:
    command = [program, "tool", "simulate", f"--world={world}", f"--seed={seed}", "--seeds=1", "--log"]
    result = subprocess.run(command, capture_output=True, encoding="utf-8", errors="backslashreplace")
    log = result.stderr.splitlines()
    if result.returncode != 0:
        heading = f"{shlex.join(command)} exited with code {result.returncode}"
        raise SimulationError("\n".join([heading, *log[-CONTEXT_LINES:]]))
    if not log:
        raise SimulationError(f"{shlex.join(command)} printed an empty trace")
    return log + ELAPSED_TIME.sub("", result.stdout).splitlines()


def first_difference(old: list[str], new: list[str]) -> str | None:
    for index, (old_line, new_line) in enumerate(zip_longest(old, new, fillvalue="(end of the trace)")):
        if old_line != new_line:
            context = [f"  {line}" for line in old[:index][-CONTEXT_LINES:]]
            return "\n".join([f"line {index + 1} differs", *context, f"- {old_line}", f"+ {new_line}"])
    return None


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("old", metavar="OLD_PROGRAM", help="the path of one build of mutirao")
    add("new", metavar="NEW_PROGRAM", help="the path of another")
    add("--seeds", metavar="N", type=int, default=1, help="seeds for each world, from 0 [default: %(default)s]")
    add("--world", choices=WORLDS, action="append", help="only this world; can be repeated")
    arguments = parser.parse_args()
    if arguments.seeds < 1:
        parser.error("--seeds must be at least 1")
    return arguments


def main() -> int:
    arguments = parse_arguments()
    cases = list(product(range(arguments.seeds), arguments.world or WORLDS))
    different = 0
    with ThreadPoolExecutor(2) as pool:
        for seed, world in cases:
            runs = [pool.submit(record_trace, program, world, seed) for program in (arguments.old, arguments.new)]
            old, new = (run.result() for run in runs)
            difference = first_difference(old, new)
            print(f"{world}, seed {seed}:", difference or f"{len(old)} equal lines", flush=True)
            different += difference is not None
    print(f"{len(cases)} traces, {different} different")
    return 1 if different else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (OSError, SimulationError) as error:
        sys.exit(f"error: {error}")
