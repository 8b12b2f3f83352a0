"""How long does a project wait for its first result, and how much of the worker's disk does its environment take?

The baseline is uv on the same machine. It installs the same wheels into a new venv, with an empty cache in the first
row, and runs the same command. Needs uv and a package index. With --conda, micromamba and conda-forge take their
places. Exit code 1: a row misses its target.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

sys.path.append(os.path.join(os.path.dirname(__file__), "support"))

from labs import Lab, output_of


def install_with_uv(project: Path, packages: list[str], cache: str) -> None:
    uv = ["uv", "--quiet", f"--cache-dir={project.parent / cache}"]
    project.mkdir(exist_ok=True)
    subprocess.run([*uv, "venv", "--allow-existing", f"--python={sys.executable}"], cwd=project, check=True)
    wheels = ["--no-index", f"--find-links={project.parent / 'wheels'}", "--python=.venv"]
    subprocess.run([*uv, "pip", "install", *wheels, *packages], cwd=project, check=True)


def install_with_micromamba(project: Path, packages: list[str], cache: str) -> None:
    """The user's environments are solved. The baseline gets the archives of the last one, without a network."""
    top = project.parent
    create = ["micromamba", "create", "--quiet", "--yes", "--no-pyc", "--no-rc", f"--prefix={project / '.venv'}"]
    variables = {**os.environ, "CONDA_PKGS_DIRS": str(top / cache)}
    if cache != "user-cache":
        subprocess.run([*create, "--offline", f"--file={top / 'archives.txt'}"], env=variables, check=True)
        return
    subprocess.run([*create, "--channel=conda-forge", *packages], env=variables, check=True)
    records = (json.loads(path.read_bytes()) for path in project.glob(".venv/conda-meta/*.json"))
    archives = (Path(record["extracted_package_dir"]).with_name(record["fn"]) for record in records)
    (top / "archives.txt").write_text("\n".join(["@EXPLICIT", *(f"file://{archive}" for archive in archives)]))


def megabytes(*paths: Path) -> int:
    return int(subprocess.check_output(["du", "-smc", *paths]).split()[-2])


def run_rows(
    lab: Lab, top: Path, install: Callable[[Path, list[str], str], None], packages: list[str], code: str
) -> bool:
    """Returns whether all rows have met their targets."""
    rows = [("first run", "a", packages), ("one more package", "a", [*packages, "toolz"])]
    rows.append(("a second project", "b", packages))
    is_met = True
    used = 0
    for number, (name, project, wanted) in enumerate(rows):
        install(top / project, wanted, "user-cache")
        os.chdir(top / project)
        began = time.perf_counter()
        printed = output_of(lab.begin("submit", "--project", "--", "python", "-c", code))
        seconds = time.perf_counter() - began
        install(top / f"uv{number}", wanted, "baseline-cache")
        expected = subprocess.check_output([top / f"uv{number}/.venv/bin/python", "-c", code], text=True)
        baseline = time.perf_counter() - began - seconds
        assert printed == expected, (printed, expected)
        added = megabytes(*top.glob(f"mutirao/*-{lab.name}-w0-*")) - used
        used += added
        size = megabytes(top / project / ".venv")
        print(f"{name}: {seconds:.1f} s; baseline {baseline:.1f} s; {added} MB on the worker for {size} MB", flush=True)
        is_met &= seconds <= 2 * baseline if number == 0 else seconds <= baseline and added <= size / 10
    return is_met


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--node", default="target/release/mutirao", type=os.path.abspath)
    parser.add_argument("--packages", default="pandas scipy scikit-learn matplotlib", type=str.split)
    parser.add_argument("--code", default="import pandas, sklearn.linear_model; print(1)", help="what the job runs")
    parser.add_argument("--conda", action="store_true", help="use a conda environment instead of a venv")
    parser.add_argument("--smoke", action="store_true", help="only check that the benchmark runs")
    options = parser.parse_args()
    if options.smoke:
        options.packages = ["six"]
        options.code = "import six"
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        download = ["download", "--quiet", "--only-binary=:all:", "--dest=wheels", "toolz", *options.packages]
        if not options.conda:
            subprocess.run([sys.executable, "-m", "pip", *download], check=True)
        install = install_with_micromamba if options.conda else install_with_uv
        lab = Lab(options.node)
        try:
            lab.start(1, 2, "--max-file-bytes=1T")
            is_met = run_rows(lab, Path(directory), install, options.packages, options.code)
        finally:
            lab.stop()
    return int(not is_met and not options.smoke)


if __name__ == "__main__":
    sys.exit(main())
