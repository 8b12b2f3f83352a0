"""The measurements. Each runs in an empty current directory, and its docstring is its title."""

import filecmp
import os
import re
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from labs import LONGEST, Lab, neighbours, output_of

MB = 1_000_000


@dataclass(frozen=True)
class Settings:
    node: str
    rounds: int
    smoke: bool
    # The program of an earlier release, for the row `replace`.
    previous: str

    @property
    def workers(self) -> int:
        return 1 if self.smoke else 4


@dataclass(frozen=True)
class Target:
    most: float
    # Without a unit, it limits the ratio.
    unit: str = ""

    def __str__(self) -> str:
        return f"{self.most:g} {self.unit}".strip()


@dataclass(frozen=True)
class Figure:
    title: str
    unit: str
    # Our value and that of the yardstick, for each round.
    pairs: list[tuple[float, float]]
    target: Target | None = None

    def medians(self) -> tuple[float, float]:
        return median(ours for ours, _ in self.pairs), median(theirs for _, theirs in self.pairs)

    def ratio(self) -> float:
        return median(ours / theirs for ours, theirs in self.pairs)

    def is_met(self) -> bool:
        return not self.target or (self.medians()[0] if self.target.unit else self.ratio()) <= self.target.most


def expect(is_right: bool, what: str) -> None:
    if not is_right:
        raise RuntimeError(f"expected that {what}")


def write_random(path: Path, size: int) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb") as file:
        for written in range(0, size, MB):
            file.write(os.urandom(min(MB, size - written)))


def write_tree(directory: str, files: int, size: int) -> None:
    for number in range(files):
        write_random(Path(directory, str(number // 100), str(number)), size)


def loopback_bytes() -> int:
    return int(re.findall(r"\blo: *(\d+)", Path("/proc/self/net/dev").read_text())[0])


def peak_memory(pid: int) -> float:
    """In MB, and 0 for a process that has just ended."""
    return sum(map(int, re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text()))) * 1024 / MB


def rsync(copies: int, *sources: str) -> tuple[float, int]:
    """Updates some copies side by side. Returns the seconds, and the bytes between senders and receivers."""
    begin = time.monotonic()
    # By default it compares whole seconds, and would miss a quick edit.
    command = ["rsync", "-a", "--modify-window=-1", "--stats", "--no-human-readable", *sources]
    running = [subprocess.Popen([*command, f"copy{it}/"], stdout=subprocess.PIPE, text=True) for it in range(copies)]
    statistics = "".join(map(output_of, running))
    return time.monotonic() - begin, sum(map(int, re.findall(r"Total bytes \w+: (\d+)", statistics)))


def timed(lab: Lab, jobs: int, *words: str, prints: list[str]) -> float:
    begin = time.monotonic()
    printed = lab.each(jobs, *words)
    seconds = time.monotonic() - begin
    expect(sorted(printed) == sorted(prints), f"the jobs of {words} print {prints[:3]}, not {printed[:3]}")
    return seconds


def sweep(lab: Lab, workers: int, files: int, jobs: int = 0) -> list[float]:
    """Edits a script and runs it over `data`. Returns the seconds until each job has started, in ascending order.

    The first jobs wait for each other, so every worker with one slot gets one. By default there are no more jobs.
    """
    jobs = jobs or workers
    meeting = tempfile.mkdtemp()
    Path("model.sh").write_text(f"""date +%s.%N
        : >"{meeting}/$1"
        until set -- "{meeting}"/*; [ $# -ge {workers} ]; do sleep 0.1; done
        [ $(find data -type f | wc -l) = {files} ]
    """)
    begin = time.time()
    starts = lab.each(jobs, "--input=model.sh", "--input=data", "sh model.sh {}")
    expect(len(os.listdir(meeting)) == jobs, "all jobs run the edited script")
    return sorted(float(start) - begin for start in starts)


def edit(settings: Settings) -> Iterator[Figure]:
    """bytes on the network for a sweep on four workers / rsync -a to five copies"""
    jobs, files = (2, 2) if settings.smoke else (40, 100)
    write_tree("data", files, MB)
    lab = Lab(settings.node).start(settings.workers, 1)
    for title, target in [(f"{jobs} jobs over {files} MB", None), ("after an edit of the script", Target(1, "MB"))]:
        before = loopback_bytes()
        sweep(lab, settings.workers, files, jobs)
        moved = loopback_bytes() - before
        _, theirs = rsync(1 + settings.workers, "model.sh", "data")
        yield Figure(title, "MB", [(moved / MB, theirs / MB)], target)


def start(settings: Settings) -> Iterator[Figure]:
    """time until a sweep starts after an edit of its script / rsync -a to four copies, side by side"""
    files = 10 if settings.smoke else 10_000
    write_tree("data", files, MB // 10)
    lab = Lab(settings.node).start(settings.workers, 1)

    def both() -> tuple[list[float], float]:
        return sweep(lab, settings.workers, files), rsync(settings.workers, "model.sh", "data")[0]

    both()
    settle(settings)
    rounds = [both() for _ in range(settings.rounds)]
    title = f"{files:,} files of 100 KB"
    yield Figure(f"{title}, the first job", "s", [(starts[0], theirs) for starts, theirs in rounds], Target(1.5))
    yield Figure(f"{title}, a job on every worker", "s", [(starts[-1], theirs) for starts, theirs in rounds])


def neighbour(settings: Settings) -> Iterator[Figure]:
    """bytes between two labs for a sweep on four workers of the lender / the size of its data"""
    files = 2 if settings.smoke else 1000
    write_tree("data", files, MB)
    borrower, _, relay = neighbours(settings.node, settings.workers, 1, 0, "borrower")
    before = relay.carried
    sweep(borrower, settings.workers, files)
    moved = (relay.carried - before) / MB
    expect(moved >= files, "the data goes through the relay")
    yield Figure(f"{files:,} files of 1 MB", "MB", [(moved, files)], Target(1.02))


def distance(settings: Settings) -> Iterator[Figure]:
    """time for jobs of 1 s on eight slots of a lender, at a round trip of 200 ms / the same without files"""
    jobs, seconds, round_trip = (2, 0, 0.01) if settings.smoke else (40, 1, 0.2)
    count = f"sleep {seconds}; : {{}}; wc -c <"
    kinds = ({} if settings.smoke else {"one input": "in/1"}) | {"an input each": "in/{}"}
    for caller in ["lender"] if settings.smoke else ["borrower", "lender"]:
        pairs: dict[str, list[tuple[float, float]]] = {kind: [] for kind in kinds}
        for _ in range(settings.rounds):
            for number in range(1, jobs + 1):
                write_random(Path(f"in/{number}"), MB)
            for kind, path in kinds.items():
                # New labs have neither the files nor the connections that an earlier round has opened for them.
                borrower, lender, _ = neighbours(settings.node, settings.workers, 2, round_trip, caller)
                theirs = timed(borrower, jobs, f"{count}/dev/null", prints=["0"] * jobs)
                ours = timed(borrower, jobs, f"--input={path}", count + path, prints=[str(MB)] * jobs)
                pairs[kind].append((ours, theirs))
                borrower.stop()
                lender.stop()
        for kind in kinds:
            yield Figure(f"{jobs} jobs, {kind} of 1 MB, the {caller} calls", "s", pairs[kind], Target(1.15))


def tiny(settings: Settings) -> Iterator[Figure]:
    """time for tiny commands with a script and an output / the script is on the worker, and prints"""
    jobs = 10 if settings.smoke else 5000
    lab = Lab(settings.node).start(1, 4)
    script = Path("job.sh").absolute()
    # An output of up to 1 KB travels in the result of its job, and a larger one through the store.
    for size, target in [(10, Target(1.3)), (2000, None)]:
        pairs = []
        for nth in range(settings.rounds):
            script.write_text(f"printf '{nth:03}%0{size - 4}d\\n' $1\n")
            results = [f"{nth:03}{number:0{size - 4}}" for number in range(1, jobs + 1)]
            output = f"out-{size}-{nth}/{{}}"
            settle(settings)
            theirs = timed(lab, jobs, f'sh "{script}" {{}} >&1', prints=results)
            ours = timed(lab, jobs, "--input=job.sh", f"--output={output}", f"sh job.sh {{}} >{output}", prints=[])
            saved = [Path(output.format(number)).read_text().strip() for number in range(1, jobs + 1)]
            expect(saved == results, "each output is at its path")
            pairs.append((ours, theirs))
        yield Figure(f"{jobs:,} commands, outputs of {size:,} bytes", "s", pairs, target)


def memory(settings: Settings) -> Iterator[Figure]:
    """peak memory while a large file goes to a lender's worker and another comes back / the same with small ones"""
    small, large = (1, 2) if settings.smoke else (10, 1000)
    peaks = []
    for size in [large, small]:
        write_random(Path("in"), size * MB)
        borrower, lender, _ = neighbours(settings.node, 1, 1, 0, "borrower")
        # An output that equals the input would not travel.
        client = borrower.begin("each", "--input={}", "--output={}.out", "(cat {}; echo) >{}.out", ":::", "in")
        # What `wait4` reports is never below the memory of this Python.
        peak = 0.0
        deadline = time.monotonic() + LONGEST
        while client.poll() is None and time.monotonic() < deadline:
            peak = max(peak, peak_memory(client.pid))
            time.sleep(0.002)
        output_of(client)
        peaks.append([peak, *(peak_memory(node.pid) for node in borrower.processes + lender.processes)])
        borrower.stop()
        lender.stop()
        with open("in", "a") as file:
            file.write("\n")
        expect(filecmp.cmp("in", "in.out", shallow=False), "the output arrives as it was written")
    for who, ours, theirs in zip(["client", "master", "lender", "worker"], *peaks, strict=True):
        yield Figure(f"{who}, {large:,} MB / {small} MB", "MB", [(ours, theirs)], Target(1.2))


def there_and_back(settings: Settings, files: int) -> tuple[float, float, float]:
    """Microseconds for each file: until a job has its inputs, from its end until its outputs are saved, and rsync."""
    lab = Lab(settings.node).start(1, 1)
    data = f"{lab.name}-data"
    write_tree(data, files, 1000)
    job = f"date +%s.%N; mkdir {{}}; head -c {files * 1000} /dev/urandom | split -a 6 -b 1000 - {{}}/"
    job += f"; find {data} -type f | wc -l; date +%s.%N"
    out = f"{lab.name}-out"
    settle(settings)
    begin = time.time()
    started, found, ended = output_of(lab.begin("each", f"--input={data}", "--output={}", job, ":::", out)).split()
    end = time.time()
    lab.stop()
    expect(int(found) == files == len(os.listdir(out)), "all inputs and outputs arrive")
    settle(settings)
    scale = 1e6 / files
    return (float(started) - begin) * scale, (end - float(ended)) * scale, rsync(1, data)[0] * scale


def many(settings: Settings) -> Iterator[Figure]:
    """time for each of many new files of 1 KB / rsync -a to one new copy"""
    counts = [10, 100] if settings.smoke else [1000, 10_000, 100_000]
    rounds = [{files: there_and_back(settings, files) for files in counts} for _ in range(settings.rounds)]
    fewer, most = counts[-2:]
    for way, kind in enumerate(["inputs", "outputs"]):
        for files in counts:
            yield Figure(f"{files:,} {kind}", "us", [(times[files][way], times[files][-1]) for times in rounds])
        growth = [(times[most][way], times[fewer][way]) for times in rounds]
        yield Figure(f"{most:,} / {fewer:,} {kind}, both with mutirao", "us", growth, Target(1.5))


def one_job_per_file(settings: Settings, files: int, *options: str) -> float:
    """Milliseconds for each job of `each --input .` in a project of this many files, each of which has a job."""
    lab = Lab(settings.node).start(1, 4)
    project = Path(f"{lab.name}-project")
    for number in range(1, files + 1):
        write_random(project / f"{number}.in", 100)
    settle(settings)
    words = ["each", f"--to=127.0.0.1:{lab.port}", "--input=.", *options, "cp {}.in {}.out", ":::", f"1..{files}"]
    begin = time.monotonic()
    output_of(lab.launch(words, project))
    seconds = time.monotonic() - begin
    lab.stop()
    copies = [filecmp.cmp(path, path.with_suffix(".out"), shallow=False) for path in project.glob("*.in")]
    expect(copies == [True] * files, "each job copies its file")
    return seconds * 1000 / files


def untouched(settings: Settings) -> Iterator[Figure]:
    """time for each job, with one job per file of a large project / the same in a small project"""
    few, files = (5, 70) if settings.smoke else (300, 3000)
    kinds = [["--output={}.out"], ["--output=."], ["--input={}.in", "--output={}.out"]]
    for options in kinds[:1] if settings.smoke else kinds:
        rounds = [[one_job_per_file(settings, it, *options) for it in (files, few)] for _ in range(settings.rounds)]
        title = f"{files:,} / {few} files, {' '.join(options)}"
        yield Figure(title, "ms", [(large, small) for large, small in rounds], Target(1.5))


def replacing(settings: Settings, node: str, files: int, *options: str) -> float:
    """Seconds from the end of a job until its outputs have replaced those of an earlier run."""
    lab = Lab(node).start(1, 1)
    job = f"mkdir -p out; head -c {files * 1000} /dev/urandom | split -a 6 -b 1000 - out/; date +%s.%N #"
    project = Path(f"{lab.name}-project")
    project.mkdir()
    for _ in range(3):
        settle(settings)
        words = ["each", f"--to=127.0.0.1:{lab.port}", *options, job, ":::", "1"]
        ended = float(output_of(lab.launch(words, project)))
        seconds = time.time() - ended
    lab.stop()
    expect(len(os.listdir(project / "out")) == files, "all outputs arrive")
    return seconds


def replace(settings: Settings) -> Iterator[Figure]:
    """time for saving small outputs over earlier ones / the same with the program of --previous"""
    files = 100 if settings.smoke else 10_000
    for options in (["--output=out"], ["--input=.", "--output=."]):
        programs = (settings.node, settings.previous)
        rounds = [[replacing(settings, node, files, *options) for node in programs] for _ in range(settings.rounds)]
        yield Figure(f"{files:,} files, {' '.join(options)}", "s", [(ours, old) for ours, old in rounds], Target(1.15))


def written_by(pid: int) -> float:
    """The MB that a process has written to disks, including files that it has deleted since."""
    return int(re.findall(r"\bwrite_bytes: (\d+)", Path(f"/proc/{pid}/io").read_text())[0]) / MB


def dataset(settings: Settings) -> Iterator[Figure]:
    """short jobs on eight slots, which each read one file of a dataset / its size, and the jobs with a local path"""
    jobs, size = (8, MB // 10) if settings.smoke else (200, 5 * MB)
    for number in range(1, jobs + 1):
        write_random(Path(f"data/{number}"), size)
    lines = [str(path.read_bytes().count(b"\n")) for path in Path("data").iterdir()]
    lab = Lab(settings.node).start(1, 8)

    def run(*options: str) -> float:
        settle(settings)
        return timed(lab, jobs, *options, "wc -l <data/{}", prints=lines)

    run("--dataset=data")
    written = written_by(lab.processes[1].pid)
    total = jobs * size / MB
    expect(settings.smoke or written >= total, "$TMPDIR is on a disk whose writes Linux counts")
    yield Figure(f"{jobs} jobs over {total:,g} MB, written by the worker", "MB", [(written, total)], Target(1.1))
    # The client's files may have left the cache of the system.
    run()
    yield Figure("a second run", "s", [(run("--dataset=data"), run()) for _ in range(settings.rounds)], Target(1.3))


def in_project(lab: Lab, jobs: int, *words: str) -> tuple[float, float]:
    """Runs jobs in `study`. Returns the seconds until the first result, and the milliseconds for each further one."""
    begin = time.monotonic()
    command = lab.launch(["each", f"--to=127.0.0.1:{lab.port}", *words, ":::", f"1..{jobs}"], Path("study"))
    times = [time.monotonic() for _ in command.stdout or []]
    expect(command.wait() == 0 and len(times) == jobs, f"all jobs of {words} succeed")
    return times[0] - begin, 1000 * (times[-1] - times[0]) / (jobs - 1)


def project(settings: Settings) -> Iterator[Figure]:
    """time that --project adds in a large project / the local command, and --input . --output ."""
    files, jobs = (10, 3) if settings.smoke else (10_000, 200)
    for number in range(files):
        write_random(Path(f"study/package{number // 100}/module{number}.py"), 2000)
    lab = Lab(settings.node).start(1, 1)
    first: list[tuple[float, float]] = []
    further: list[tuple[float, float]] = []
    in_project(lab, 2, "--project", "sh /dev/null; echo")
    for version in range(settings.rounds):
        Path("study/fit.sh").write_text(f"echo {version} | tee out$1")
        settle(settings)
        begin = time.monotonic()
        subprocess.run(["sh", "fit.sh", "0"], cwd="study", check=True, stdout=subprocess.DEVNULL)
        local = time.monotonic() - begin
        until_first, ours = in_project(lab, jobs, "--project", "sh fit.sh")
        Path("study/fit.sh").write_text(f"echo {version} again | tee out$1")
        _, theirs = in_project(lab, jobs, "--input=.", "--output=.", "sh fit.sh")
        first.append((until_first - local, local))
        further.append((ours - theirs, theirs))
    yield Figure(f"{files:,} files, added until the first result", "s", first, Target(2, "s"))
    yield Figure(f"{files:,} files, added to each job", "ms", further, Target(5, "ms"))


def settle(settings: Settings) -> None:
    """Keeps the writing of earlier data out of the next measurement."""
    if not settings.smoke:
        os.sync()


ROWS: dict[str, Callable[[Settings], Iterator[Figure]]] = {
    row.__name__: row
    for row in [edit, start, neighbour, distance, tiny, memory, many, untouched, replace, dataset, project]
}
