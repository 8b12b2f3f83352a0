"""What does the observer cost? Each row runs the same jobs on one slot with it and with `--plain`, in turns.

Rows whose programs are not on the PATH are left out: `python3` with pandas and scikit-learn, and `Rscript`. Exit code
1: a row misses its target.
"""

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.append(os.path.join(os.path.dirname(__file__), "support"))

from labs import Lab

IMPORTS = "python3 -c 'import pandas, sklearn.linear_model'"
COMPUTING = "awk 'BEGIN { for (i = 0; i < 3e7; i++) sum += i }'"

# The command, the number of jobs, and the factor and the milliseconds by which the observer may prolong a job.
ROWS = [("true", 500, 1.0, 2), (IMPORTS, 3, 1.15, 0), ("Rscript -e 1", 10, 1.15, 0), (COMPUTING, 2, 1.03, 0)]


def seconds(lab: Lab, jobs: int, *words: str) -> float:
    began = time.perf_counter()
    lab.each(jobs, "--input=.", *words)
    return time.perf_counter() - began


def compare(lab: Lab, rounds: int, jobs: int, command: str, is_update: bool = False) -> tuple[float, float]:
    """The median milliseconds of a job, observed and plain. The first round only warms up."""
    sides = [["--batch=observed", "--update"], ["--plain", "--batch=plain", "--update"]]
    if not is_update:
        sides = [[], ["--plain"]]
    times = [[seconds(lab, jobs, *side, f"{command} # {{}}") for side in sides] for _ in range(rounds + 1)]
    observed, plain = (1000 * statistics.median(side) / jobs for side in zip(*times[1:], strict=True))
    return observed, plain


def report(name: str, observed: float, plain: float, target: float) -> bool:
    print(f"{name}: {observed:.3f} ms a job; plain {plain:.3f}; target {target:.3f}")
    return observed <= target


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--node", default="target/release/mutirao", type=os.path.abspath)
    parser.add_argument("--smoke", action="store_true", help="only check that the benchmark runs")
    options = parser.parse_args()
    rounds = 1 if options.smoke else 5
    met = []
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        lab = Lab(options.node)
        try:
            lab.start(1, 1)
            os.mkdir("project")
            os.chdir("project")
            Path("notes.txt").touch()
            for command, jobs, factor, extra in ROWS:
                if subprocess.run(command, shell=True, capture_output=True).returncode == 0:
                    observed, plain = compare(lab, rounds, 1 if options.smoke else jobs, command)
                    met.append(report(command, observed, plain, plain * factor + extra))
            observed, plain = compare(lab, rounds, 10 if options.smoke else 10_000, "cat notes.txt", is_update=True)
            met.append(report("an update of unchanged jobs", observed, plain, plain * 1.1))
        finally:
            lab.stop()
    return int(not all(met) and not options.smoke)


if __name__ == "__main__":
    sys.exit(main())
