"""Runs the command lines of rows.toml in bash or GNU parallel, and through each entrance of the program.

    python3 tests/terminal PROGRAM [ROW]...

Output, files and exit code must be equal, or the program must fail with the advice that the row names. A warning is a
failure. It needs root, GNU parallel, make, iproute2 and cloudpickle, and runs in namespaces with its own /home.
"""

import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import tomllib
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from machines import HOME, SITES, USER, FileState, Site, create_machines, fill, run_as_user, snapshot

ISOLATE = ["unshare", "--net", "--mount", "--pid", "--mount-proc", "--fork", "--kill-child"]
# Most of a run is spent waiting for other processes.
CONCURRENT_ROWS = 8

# How each entrance is given options and a shell line.
ENTRANCES = {
    "each": "mutirao each {options} ': {{}}; '{line} ::: x",
    "each --project": "mutirao each --project {options} ': {{}}; '{line} ::: x",
    "submit": "mutirao submit --wait {options} {command}",
    "submit --project": "mutirao submit --project {options} {command}",
    "make": "mutirao make -s -f ../Makefile",
    "python": "python3 -B /home/client.py {line}",
}
# These report a failed job with an exit code of their own.
FAILURE_CODES = {"each": 1, "make": 2, "python": 1}


@dataclass
class Row:
    """One entry of rows.toml, which describes the fields."""

    name: str
    line: str = ""
    command: str = ""
    parallel: str = ""
    before: str = ""
    around: str = "RUN"
    options: str = ""
    reference: str = ""
    advice: str = ""
    advice_on: list[str] = field(default_factory=lambda: list(SITES))
    fix: str = ""
    only: list[str] = field(default_factory=lambda: ["each", "submit", "make"])
    also: list[str] = field(default_factory=list)
    sites: list[str] = field(default_factory=lambda: ["shared", "apart"])

    def entrances(self, site: Site) -> list[str]:
        programs = ["each"] if self.parallel else self.only + self.also
        # make takes no options, and waits for a worker that shares the directory.
        has_make = site.is_shared and not self.options
        return [name for name in ENTRANCES if name.split()[0] in programs and (name != "make" or has_make)]

    def script(self, entrance: str | None, fix: str) -> str:
        """What the user types. Without an entrance, this is the reference."""
        options = f"{self.options} {fix}"
        line = shlex.quote(self.line or self.command)
        if entrance is None and self.reference:
            typed = self.reference
        elif self.parallel:
            program = f"mutirao {entrance} {options}" if entrance else "parallel --will-cite"
            typed = self.parallel.replace("RUN", f"{program} -k")
        elif entrance is None:
            typed = self.around.replace("RUN", self.command or f"bash -c {line}")
        else:
            command = f"-- {self.command}" if self.command else f"--shell bash -- {line}"
            typed = self.around.replace("RUN", ENTRANCES[entrance].format(options=options, line=line, command=command))
        return f"{self.before}\n{typed}"


@dataclass
class Outcome:
    code: int
    output: str
    errors: str
    before: dict[str, FileState]
    files: dict[str, FileState]


def run(row: Row, site: Site, entrance: str | None, fix: str = "") -> Outcome:
    """Runs a row in a new copy of the project."""
    place = Path(tempfile.mkdtemp(dir=HOME / "work"))
    place.chmod(0o755)
    os.chown(place, USER, USER)
    project = place / "project"
    fill(project, USER, version=2)
    site.prepare(project)
    recipe = (row.line or row.command).replace("$", "$$")
    (place / "Makefile").write_text(f"SHELL = /bin/bash\nall:\n\t{recipe}\n")
    tally = Path("/home/common") / place.name
    before = snapshot(project)
    code, output, errors = run_as_user(row.script(entrance, fix), project, site, TALLY=str(tally))
    files = snapshot(project)
    if tally.exists():
        files["$TALLY"] = (0, tally.read_bytes())
    return Outcome(code, output, errors, before, files)


def differences(found: Outcome, expected: Outcome, entrance: str) -> list[str]:
    wrong = []
    code = expected.code and FAILURE_CODES.get(entrance.split()[0], expected.code)
    if found.code != code:
        wrong.append(f"the exit code is {found.code}, not {code}")
    if found.output != expected.output:
        wrong.append(f"the output is {found.output[:200]!r}, not {expected.output[:200]!r}")
    # The shell's own messages begin with its name and a line number, which depend on how it was started.
    lines = [line for line in expected.errors.splitlines() if not line.startswith("bash: ")]
    wrong += [f"standard error lacks {line!r}" for line in lines if line not in found.errors]
    for path in sorted(found.files.keys() | expected.files.keys()):
        if found.files.get(path) != expected.files.get(path):
            wrong.append(f"{path} is {found.files.get(path)!r:.100}, not {expected.files.get(path)!r:.100}")
    return wrong


def check(row: Row, site: Site, entrance: str, expected: Outcome, fix: str = "") -> str | None:
    """Describes what is wrong with one run of a row, if anything is."""
    found = run(row, site, entrance, fix)
    wrong = differences(found, expected, entrance)
    is_advised = bool(row.advice) and not fix and site.name in row.advice_on and row.advice in found.errors
    blames_directory = any("directory" in line and "--project" in line for line in found.errors.splitlines())
    lacks_directory = not site.is_shared and "--project" not in entrance and blames_directory
    is_refused = bool(wrong) and found.code != 0 and (is_advised or lacks_directory)
    if is_refused:
        changed = [path for path, state in found.before.items() if found.files.get(path) != state]
        wrong = [
            f"it failed, but damaged {path}" for path in changed if found.files.get(path) != expected.files.get(path)
        ]
    if "warning" in found.errors.lower():
        wrong.append("it printed a warning")
    if wrong:
        return f"{row.name}, {entrance} {fix}, {site.name}: {'; '.join(wrong)}\n    " + "\n    ".join(
            found.errors.splitlines()[-8:]
        )
    return check(row, site, entrance, expected, row.fix) if is_refused and is_advised and row.fix else None


def check_row(row: Row, sites: dict[str, Site]) -> list[str | None]:
    expected = run(row, sites["shared"], None)
    return [
        check(row, sites[name], entrance, expected) for name in row.sites for entrance in row.entrances(sites[name])
    ]


def main(program: str, names: list[str]) -> int:
    table = tomllib.loads(Path(__file__).with_name("rows.toml").read_text())
    rows = [Row(name, **table[name]) for name in names or table]
    runs = 0
    problems = []
    with create_machines(Path(program)) as sites, ThreadPoolExecutor(CONCURRENT_ROWS) as pool:
        for verdicts in pool.map(lambda row: check_row(row, sites), rows):
            runs += len(verdicts)
            for problem in filter(None, verdicts):
                problems.append(problem)
                print(problem, flush=True)
        for problem in (problem for site in sites.values() for problem in site.damage()):
            problems.append(problem)
            print(problem)
    print(f"{len(rows)} command lines, {runs} runs, {len(problems)} wrong")
    return 1 if problems else 0


if __name__ == "__main__":
    if len(sys.argv) < 2 or not shutil.which(sys.argv[1]):
        sys.exit(__doc__)
    if os.getpid() != 1:
        with tempfile.TemporaryDirectory() as scratch:
            inside = [*ISOLATE, sys.executable, "-B", *sys.argv]
            sys.exit(subprocess.run(inside, env={**os.environ, "TMPDIR": scratch}).returncode)
    sys.exit(main(shutil.which(sys.argv[1]) or "", sys.argv[2:]))
