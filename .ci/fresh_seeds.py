#!/usr/bin/env python3
"""Runs the simulations and the property tests of all crates with seeds that are drawn anew in every run.

A property test is a test in a `proptest!` block. A simulation is a test with the comment "Takes `MUTIRAO_SIM_SEED`."
Each seed gets a process of its own, so a panic or a hang ends nothing else. The report has the seeds that each test
has tried, and a command that replays each failure. The exit code is 1 if a test has failed.
"""

import argparse
import json
import os
import random
import re
import signal
import subprocess
import sys
import textwrap
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
# Worlds run ten times as fast with this profile. The other packages share the build of `cargo test`.
PROFILES = {"mutirao-sim": "sim"}
# Few, so that the slowest property test does not run long past the end.
CASES_PER_SEED = 64
# The part of the time that simulations get. They have far more states than the subjects of property tests.
SHARE_OF_SIMULATIONS = 2 / 3
# A test that has failed so often leaves its time to the others.
MOST_FAILURES = 10
# A seed that takes longer counts as a hang.
LONGEST_SECONDS = 600

SIMULATION = re.compile(r"Takes `MUTIRAO_SIM_SEED`\..*?\bfn (\w+)", re.DOTALL)
PROPERTY_BLOCK = re.compile(r"^( *)(?:proptest::)?proptest! \{$(.*?)^\1\}", re.DOTALL | re.MULTILINE)


@dataclass(frozen=True)
class Program:
    """A program of tests, as Cargo selects it."""

    package: str
    target: str
    main_file: Path
    directory: Path

    @property
    def profile(self) -> str:
        return PROFILES.get(self.package, "test")


@dataclass
class Search:
    """One test, and what it has tried."""

    program: Program
    executable: str
    name: str
    is_simulation: bool
    seeds: int = 0
    seconds: float = 0
    failed_seeds: list[int] = field(default_factory=list)

    def variables(self, seed: int) -> dict[str, str]:
        if self.is_simulation:
            return {"MUTIRAO_SIM_SEED": str(seed)}
        return {"PROPTEST_RNG_SEED": str(seed), "PROPTEST_CASES": str(CASES_PER_SEED)}

    def arguments(self) -> list[str]:
        return ["--exact", self.name, "--include-ignored"]

    def replay(self, seed: int) -> str:
        variables = [f"{name}={value}" for name, value in self.variables(seed).items()]
        cargo = f"cargo test --profile {self.program.profile} -p {self.program.package} {self.program.target}"
        return " ".join([*variables, cargo, "--", *self.arguments()])

    def run(self, seed: int) -> str | None:
        """Tries one seed. If the test fails, returns the lines around its panic, or else its last ones."""
        # A saved case would fail again with every further seed. The replay shrinks the case and saves it.
        unsaved = {"PROPTEST_DISABLE_FAILURE_PERSISTENCE": "1", "PROPTEST_MAX_SHRINK_ITERS": "0"}
        try:
            ended = subprocess.run(
                [self.executable, *self.arguments()],
                cwd=self.program.directory,
                env=os.environ | unsaved | self.variables(seed) | {"RUST_BACKTRACE": "0"},
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                timeout=LONGEST_SECONDS,
            )
        except subprocess.TimeoutExpired:
            return f"It has not ended within {LONGEST_SECONDS} s."
        # Ctrl-C reaches the test too.
        if ended.returncode in (0, -signal.SIGINT):
            return None
        lines = [line[:500] for line in ended.stdout.decode(errors="replace").splitlines() if line]
        panic = next((nth for nth, line in enumerate(lines) if "panicked at" in line), len(lines))
        return "\n".join(lines[max(panic - 2, 0) : panic + 4])


def output_of(*command: str) -> str:
    ended = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True)
    if ended.returncode != 0:
        sys.exit(f"No seed was tried, because this command failed: {' '.join(command)}")
    return ended.stdout


def seeded_functions(only: str) -> dict[Program, dict[str, bool]]:
    """Reads the sources. Returns the functions of each program that take a seed, and whether each is a simulation."""
    found = {}
    for package in json.loads(output_of("cargo", "metadata", "--no-deps", "--format-version", "1"))["packages"]:
        for target in package["targets"]:
            if target["kind"] not in (["lib"], ["test"]):
                continue
            option = "--lib" if target["kind"] == ["lib"] else f"--test {target['name']}"
            program = Program(package["name"], option, Path(target["src_path"]), Path(package["manifest_path"]).parent)
            has_modules = program.main_file.name in ("lib.rs", "main.rs")
            functions: dict[str, bool] = {}
            for file in program.main_file.parent.rglob("*.rs") if has_modules else [program.main_file]:
                source = file.read_text(encoding="utf-8")
                functions |= dict.fromkeys(SIMULATION.findall(source), True)
                for _, block in PROPERTY_BLOCK.findall(source):
                    functions |= dict.fromkeys(re.findall(r"\bfn (\w+)", block), False)
            functions = {name: kind for name, kind in functions.items() if only in name or only == program.package}
            if functions:
                found[program] = functions
    return found


def build(functions: dict[Program, dict[str, bool]]) -> list[Search]:
    """Builds these programs, with one call of Cargo for each profile, and finds the full names of their tests."""
    searches = []
    for profile in sorted({program.profile for program in functions}):
        programs = {program.main_file: program for program in functions if program.profile == profile}
        options = {option for program in programs.values() for option in (f"-p {program.package}", program.target)}
        command = f"cargo test --locked --no-run --message-format json-render-diagnostics --profile {profile}"
        for line in output_of(*" ".join([command, *sorted(options)]).split()).splitlines():
            message = json.loads(line)
            executable = message.get("executable")
            program = programs.get(Path(message["target"]["src_path"])) if executable else None
            if program is None:
                continue
            for name in re.findall(r"^(\S+): test$", output_of(executable, "--list"), re.MULTILINE):
                is_simulation = functions[program].get(name.split("::")[-1])
                if is_simulation is not None:
                    searches.append(Search(program, executable, name, is_simulation))
    return searches


def run_all(searches: list[Search], first_seed: int, minutes: float) -> None:
    """Uses every core until the time is over or Ctrl-C is pressed. The test that has had the least time runs next."""
    simulations = sum(search.is_simulation for search in searches)
    properties = len(searches) - simulations
    lock = threading.Lock()
    over = threading.Event()
    end = time.monotonic() + 60 * minutes

    def used(search: Search) -> tuple[float, int]:
        weight = simulations / SHARE_OF_SIMULATIONS if search.is_simulation else properties / (1 - SHARE_OF_SIMULATIONS)
        return search.seconds * weight, search.seeds

    def work() -> None:
        while time.monotonic() < end and not over.is_set():
            with lock:
                search = min((it for it in searches if len(it.failed_seeds) < MOST_FAILURES), key=used, default=None)
                if search is None:
                    return
                seed = first_seed + search.seeds
                search.seeds += 1
            begun = time.monotonic()
            failure = search.run(seed)
            with lock:
                search.seconds += time.monotonic() - begun
                if failure is not None:
                    search.failed_seeds.append(seed)
                    print(f"FAILED: {search.replay(seed)}\n{textwrap.indent(failure, '    ')}", flush=True)

    cores = os.cpu_count() or 1
    signal.signal(signal.SIGINT, lambda *_: over.set())
    with ThreadPoolExecutor(cores) as pool:
        for worker in [pool.submit(work) for _ in range(cores)]:
            worker.result()


def report(searches: list[Search], first_seed: int) -> int:
    """Prints what was tried and what has failed. Returns the exit code."""
    print(f"\n{'seeds':>7} {'failed':>6}  test")
    for search in sorted(searches, key=lambda it: (it.is_simulation, it.program.package, it.name)):
        print(f"{search.seeds:7} {len(search.failed_seeds):6}  {search.program.package} {search.name}")
    worlds = [search.seeds for search in searches if search.is_simulation]
    cases = [search.seeds * CASES_PER_SEED for search in searches if not search.is_simulation]
    replays = [search.replay(seed) for search in searches for seed in search.failed_seeds]
    print(f"\nEach test has tried its number of seeds in a row, from {first_seed}.")
    print(f"{sum(worlds)} worlds in {len(worlds)} simulations, {sum(cases)} cases in {len(cases)} property tests.")
    print(f"{len(replays)} failed. To replay them:" if replays else "None failed.", *replays, sep="\n")
    return 1 if replays else 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("minutes", nargs="?", type=float, default=20, help="how long, after the build (default: 20)")
    parser.add_argument("--only", default="", metavar="NAME", help="a package, or a part of the name of a function")
    options = parser.parse_args()
    if not options.minutes > 0:
        parser.error("minutes must be more than 0")
    searches = build(seeded_functions(options.only))
    if not searches:
        parser.error(f"no simulation or property test matches {options.only!r}")
    first_seed = random.randrange(10**9, 10**12)
    print(f"{len(searches)} tests try the seeds from {first_seed} for {options.minutes:g} minutes.", flush=True)
    run_all(searches, first_seed, options.minutes)
    return report(searches, first_seed)


if __name__ == "__main__":
    sys.exit(main())
