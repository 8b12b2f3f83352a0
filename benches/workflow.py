"""What does the Snakemake plugin cost? 96 steps sleep for 5 s on three workers of four slots, and with `--cores 12`.

It also compares the CPU time of trivial steps with 10 and with 10,000 files beside their input.

It needs Snakemake and the package mutirao in the Python that runs it. Exit code 1: the plugin takes over 1.3 times as
long, the other files raise a step's CPU time by half, or a step did not run where it should.
"""

import argparse
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.append(os.path.join(os.path.dirname(__file__), "support"))

import psutil  # type: ignore[import-untyped]
from harness import environment
from labs import Lab

SNAKEFILE = """
rule all:
    input: expand("out/{number}", number=range(config["steps"]))

rule wait:
    input: "data/0"
    output: "out/{number}"
    shell: "sleep {config[seconds]}; echo ${{JOB_ID:+worker}} > {output}"
"""


def measure(lab: Lab, uses_plugin: bool, steps: int, seconds: int) -> float:
    shutil.rmtree("project/out", ignore_errors=True)
    plugin = ["--executor=mutirao", "--jobs=50", f"--mutirao-to=127.0.0.1:{lab.port}"]
    words = [*(plugin if uses_plugin else ["--cores=12"]), "--config", f"steps={steps}", f"seconds={seconds}"]
    env = {**environment(str(lab.home)), "MUTIRAO_PROGRAM": lab.node}
    began = time.monotonic()
    subprocess.run([sys.executable, "-m", "snakemake", *words], cwd="project", env=env, capture_output=True, check=True)
    took = time.monotonic() - began
    assert ["worker" in path.read_text() for path in Path("project/out").iterdir()] == [uses_plugin] * steps
    return took


def cpu_seconds() -> float:
    """Of this process and of all that it has started, including the ended ones."""
    own = psutil.Process()
    return float(sum(sum(process.cpu_times()[:4]) for process in (own, *own.children(recursive=True))))


def cpu_per_step(lab: Lab, steps: int, files: int) -> float:
    """In seconds, on all nodes together, with this many files beside the input. Snakemake's own start is left out."""
    for number in range(files):
        Path(f"project/data/{number}").touch()
    totals = []
    for count in 1, 1 + steps:
        before = cpu_seconds()
        measure(lab, True, count, 0)
        totals.append(cpu_seconds() - before)
    return (totals[1] - totals[0]) / steps


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--node", default="target/release/mutirao", type=os.path.abspath)
    parser.add_argument("--smoke", action="store_true", help="only check that the benchmark runs")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        os.makedirs("project/data")
        Path("project/data/0").touch()
        Path("project/Snakefile").write_text(SNAKEFILE)
        lab = Lab(options.node)
        try:
            measure(lab.start(3, 4), True, 12, 0)
            sizes = [(12, 0)] if options.smoke else [(96, 5)] * 3
            rounds = [(measure(lab, True, *size), measure(lab, False, *size)) for size in sizes]
            few, many = (cpu_per_step(lab, 2 if options.smoke else 48, files) for files in (10, 10_000))
        finally:
            lab.stop()
    ours, local = map(statistics.median, zip(*rounds, strict=True))
    print(f"--executor mutirao: {ours:.1f} s; --cores 12: {local:.1f} s; ratio {ours / local:.2f}")
    print(f"CPU time of a step: {1000 * few:.0f} ms among 10 files; {1000 * many:.0f} ms among 10,000")
    return int((ours > 1.3 * local or many > 1.5 * few) and not options.smoke)


if __name__ == "__main__":
    sys.exit(main())
