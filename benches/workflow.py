"""What does the Snakemake plugin cost? 96 steps sleep for 5 s on three workers of four slots, and with `--cores 12`.

It needs Snakemake and the package mutirao in the Python that runs it. Exit code 1: the plugin takes over 1.3 times as
long, or a step did not run where it should.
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

from harness import environment
from labs import Lab

SNAKEFILE = """
rule all:
    input: expand("out/{number}", number=range(config["steps"]))

rule wait:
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


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--node", default="target/release/mutirao", type=os.path.abspath)
    parser.add_argument("--smoke", action="store_true", help="only check that the benchmark runs")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        os.mkdir("project")
        Path("project/Snakefile").write_text(SNAKEFILE)
        lab = Lab(options.node)
        try:
            measure(lab.start(3, 4), True, 12, 0)
            sizes = [(12, 0)] if options.smoke else [(96, 5)] * 3
            rounds = [(measure(lab, True, *size), measure(lab, False, *size)) for size in sizes]
        finally:
            lab.stop()
    ours, local = map(statistics.median, zip(*rounds, strict=True))
    print(f"--executor mutirao: {ours:.1f} s; --cores 12: {local:.1f} s; ratio {ours / local:.2f}")
    return int(ours > 1.3 * local and not options.smoke)


if __name__ == "__main__":
    sys.exit(main())
