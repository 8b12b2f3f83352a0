"""What does a call of a Python function cost, beside Dask, Ray and a local pool of processes?

"mutirao" has a master that stores its jobs on disk, and "own" is the cluster that a program starts for itself if it
finds none. Each system has two worker processes and default options. They take turns in each round, and only one of
them runs at a time. Start-up is not counted, except in the rows for packages. The figures are medians, and the results
of calls are checked.
It needs the packages mutirao, numpy, pandas, scikit-learn and dask[distributed], and pip must be able to download.
--ray also needs the package ray, and Linux with `unshare` and `ip`: Ray listens on every interface and probes for a
route to the internet, so all systems then run in a network namespace that has only loopback.

Exit code: 0; 1 if a target is missed; 2 if something could not be measured.
"""

import argparse
import contextlib
import functools
import importlib
import logging
import multiprocessing
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from statistics import median
from typing import Any, NoReturn
from unittest import mock

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "../support"))

import distributed
import mutirao
import numpy
import pandas  # type: ignore[import-untyped]
from labs import LONGEST, Lab

WORKERS = 2

# A process of its own, so that it has only what the first run has left on disk and on the worker.
RUN_WITH_PACKAGES = """
import importlib, sys, time, mutirao
package, module = sys.argv[1:]
began = time.perf_counter()
with mutirao.Executor(packages=[package]) as pool:
    assert pool.submit(lambda: importlib.import_module(module).__name__).result() == module
    print(time.perf_counter() - began)
"""

IMPORT_HERE = """
import sys, time
began = time.perf_counter()
__import__(sys.argv[1])
print(time.perf_counter() - began)
"""


@dataclass(frozen=True)
class Sizes:
    calls: int = 5000
    short_calls: int = 2000
    round_trips: int = 200
    sharing_calls: int = 200
    megabytes: int = 100
    strings: int = 200_000
    package: str = "scikit-learn"
    module: str = "sklearn"


SMOKE = Sizes(
    calls=50,
    short_calls=20,
    round_trips=5,
    sharing_calls=4,
    megabytes=2,
    strings=5000,
    package="threadpoolctl",
    module="threadpoolctl",
)


@dataclass(frozen=True)
class Pool:
    submit: Callable[..., Any]
    # Waits for a list of futures, and returns their results.
    gather: Callable[[list[Any]], list[Any]] = lambda futures: [future.result() for future in futures]
    # Turns a value into the argument that the calls share. Without it, those rows are not measured.
    share: Callable[[Any], Any] | None = None


@contextlib.contextmanager
def ours() -> Iterator[Pool]:
    with mutirao.Executor() as pool:
        yield Pool(pool.submit, share=pool.share)


@contextlib.contextmanager
def own() -> Iterator[Pool]:
    """It has a slot for each core, so a larger machine needs a limit."""
    with mock.patch.dict(os.environ):
        del os.environ["NODE_TO"]
        with mutirao.Executor(None if os.cpu_count() == WORKERS else WORKERS) as pool:
            yield Pool(pool.submit, share=pool.share)


@contextlib.contextmanager
def dask() -> Iterator[Pool]:
    untyped: Any = distributed
    options = {"host": "127.0.0.1", "dashboard_address": "127.0.0.1:0", "silence_logs": logging.CRITICAL}
    with untyped.LocalCluster(n_workers=WORKERS, threads_per_worker=1, **options) as cluster:
        client = untyped.Client(cluster)
        with client:
            # Otherwise Dask hashes the arguments, and answers a repeated call without running it.
            submit = functools.partial(client.submit, pure=False)
            yield Pool(submit, client.gather, functools.partial(client.scatter, broadcast=True, hash=False))


@contextlib.contextmanager
def ray() -> Iterator[Pool]:
    """Its directory has a short path, because it holds sockets."""
    with tempfile.TemporaryDirectory(prefix="ray-", dir="/tmp", ignore_cleanup_errors=True) as directory:
        os.environ.update(RAY_USAGE_STATS_ENABLED="0", RAY_TMPDIR=directory)
        module = importlib.import_module("ray")
        options = {"include_dashboard": False, "logging_level": "error", "_node_ip_address": "127.0.0.1"}
        with module.init(address="local", num_cpus=WORKERS, **options):
            remote = functools.cache(module.remote)
            yield Pool(lambda function, *args: remote(function).remote(*args), module.get)


@contextlib.contextmanager
def processes() -> Iterator[Pool]:
    """It shares nothing: it would send the array with every call."""
    with ProcessPoolExecutor(WORKERS, multiprocessing.get_context("fork")) as pool:
        yield Pool(pool.submit)


SYSTEMS = {"mutirao": ours, "own": own, "Dask": dask, "Ray": ray, "processes": processes}


def increment(number: int) -> int:
    return number + 1


def compute(number: int) -> int:
    """Uses 1 ms of CPU time."""
    end = time.thread_time() + 0.001
    while time.thread_time() < end:
        pass
    return number + 1


def pick(table: Any, index: int, seconds: float = 0.05) -> Any:
    time.sleep(seconds)
    return table.iat[index, -1] if isinstance(table, pandas.DataFrame) else table[index]


def numbers(sizes: Sizes) -> Any:
    """They are new each time, so that no cache has them."""
    return numpy.random.default_rng().random(sizes.megabytes * 1_000_000 // 8)


def columns(sizes: Sizes) -> Any:
    """As after `read_csv`, each column is an array of its own."""
    return pandas.DataFrame(dict(enumerate(map(numpy.copy, numpy.split(numbers(sizes), 40)))), copy=False)


def strings(sizes: Sizes) -> Any:
    return pandas.DataFrame({"name": [os.urandom(8).hex() for _ in range(sizes.strings)]})


TABLES = {"{0.megabytes} MB": numbers, "{0.megabytes} MB in 40 columns": columns, "{0.strings:,} strings": strings}


def expect(results: list[Any], expected: list[Any]) -> None:
    if results != expected:
        raise RuntimeError("the calls have returned wrong results")


def rate(pool: Pool, function: Callable[[int], int], calls: int) -> float:
    began = time.perf_counter()
    results = pool.gather([pool.submit(function, number) for number in range(calls)])
    seconds = time.perf_counter() - began
    expect(results, list(range(1, calls + 1)))
    return calls / seconds


def round_trip(pool: Pool, calls: int) -> float:
    """In milliseconds."""
    times = []
    for number in range(calls):
        began = time.perf_counter()
        results = pool.gather([pool.submit(increment, number)])
        times.append(time.perf_counter() - began)
        expect(results, [number + 1])
    return 1000 * median(times)


def sharing(pool: Pool, share: Callable[[Any], Any], calls: int, table: Any) -> float:
    began = time.perf_counter()
    shared = share(table)
    results = pool.gather([pool.submit(pick, shared, index) for index in range(calls)])
    seconds = time.perf_counter() - began
    expect(results, [pick(table, index, 0) for index in range(calls)])
    return seconds


def time_of(script: str, *arguments: str) -> float:
    command = [sys.executable, "-c", script, *arguments]
    return float(subprocess.run(command, stdout=subprocess.PIPE, check=True, timeout=LONGEST).stdout)


def measure(sizes: Sizes, rounds: int, only_trivial: bool, has_ray: bool) -> dict[tuple[str, str], float]:
    """The median for each row and system."""
    values = defaultdict(list)
    systems = {name: system for name, system in SYSTEMS.items() if has_ray or system is not ray}
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", 9101))
        except OSError:
            # The program would use the master that is there.
            del systems["own"]
    for _ in range(rounds):
        for name, system in systems.items():
            with system() as pool:
                # Both processes start, and import numpy and pandas.
                pool.gather([pool.submit(pick, numpy.zeros(1), 0) for _ in range(4 * WORKERS)])
                values["rate", name].append(rate(pool, increment, sizes.calls))
                values["efficiency", name].append(rate(pool, compute, sizes.short_calls) / 1000 / WORKERS)
                values["trip", name].append(round_trip(pool, sizes.round_trips))
                if only_trivial:
                    continue
                for title, make in TABLES.items():
                    if pool.share:
                        values[title, name].append(sharing(pool, pool.share, sizes.sharing_calls, make(sizes)))
                    # The others would send it with every call.
                    if system in (ours, own):
                        seconds = sharing(pool, lambda table: table, sizes.sharing_calls, make(sizes))
                        values[f"plain {title}", name].append(seconds)
    if not only_trivial:
        values["first", "mutirao"] = [time_of(RUN_WITH_PACKAGES, sizes.package, "sys")]
        for _ in range(rounds):
            values["second", "mutirao"].append(time_of(RUN_WITH_PACKAGES, sizes.package, "sys"))
            values["import", "mutirao"].append(time_of(RUN_WITH_PACKAGES, sizes.package, sizes.module))
            values["import", "processes"].append(time_of(IMPORT_HERE, sizes.module))
    return {key: median(figures) for key, figures in values.items()}


def report(figures: dict[tuple[str, str], float], sizes: Sizes, has_targets: bool) -> bool:
    """Prints the table, and says whether every target is met."""
    verdicts = []
    names = [name for name in SYSTEMS if ("rate", name) in figures]

    def row(key: str, title: str, digits: int) -> None:
        cells = (f"{figures[key, name]:,.{digits}f}" if (key, name) in figures else "-" for name in names)
        print(f"{title:58}" + "".join(f"{cell:>11}" for cell in cells))

    def ratio(key: str, other: str) -> float:
        return figures[key, "mutirao"] / figures[key, other]

    def target(text: str, value: float, least: float = 0, most: float = float("inf")) -> None:
        if has_targets:
            verdicts.append(least <= value <= most)
            print(f"  target: {text}; it is {value:.2f}: {'met' if verdicts[-1] else 'MISSED'}")

    print(" " * 58 + "".join(f"{name:>11}" for name in names))
    row("rate", f"{sizes.calls:,} trivial calls, submitted one by one, calls/s", 0)
    target("at least 5 times the rate of Dask", ratio("rate", "Dask"), least=5)
    target("at least 0.4 times that of ProcessPoolExecutor", ratio("rate", "processes"), least=0.4)
    if "Ray" in names:
        target("at least 1 times that of Ray", ratio("rate", "Ray"), least=1)
    row("efficiency", f"{sizes.short_calls:,} calls of 1 ms, share of the time spent in them", 2)
    target("at least 0.55", figures["efficiency", "mutirao"], least=0.55)
    row("trip", "round trip of one call, ms", 2)
    target("at most 0.25 times that of Dask", ratio("trip", "Dask"), most=0.25)
    if ("first", "mutirao") not in figures:
        return all(verdicts)
    for title in TABLES:
        row(title, f"{sizes.sharing_calls} calls of 50 ms that share {title.format(sizes)}, s", 2)
        target("at most 1 times the time of Dask with scatter", ratio(title, "Dask"), most=1)
        row(f"plain {title}", "  the same as a plain argument, without share, s", 2)
    row("first", f"first run with {sizes.package}, until the first result, s", 2)
    row("second", "second run with the same packages, s", 2)
    target("at most 2 s", figures["second", "mutirao"], most=2)
    row("import", f"the same if the call imports {sizes.module}, beside the import, s", 2)
    return all(verdicts)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python3 benches/python", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--node", metavar="PATH", default=os.environ.get("NODE", "mutirao"), help="the program [default: $NODE]")
    add("--rounds", metavar="COUNT", type=int, help="timed rounds [default: 5, or 1 with --smoke]")
    add("--workers", type=int, choices=(1, 2), default=1, help="with 2, large arguments pass through the master")
    add("--trivial", action="store_true", help="only trivial calls: no large arguments and no packages")
    add("--ray", action="store_true", help="also measure Ray, in a network namespace; implies --trivial")
    add("--in-namespace", action="store_true", help=argparse.SUPPRESS)
    add("--smoke", action="store_true", help="tiny sizes and no targets, to see that everything runs")
    arguments = parser.parse_args()
    if arguments.rounds is None:
        arguments.rounds = 1 if arguments.smoke else 5
    if arguments.rounds < 1:
        parser.error("--rounds: expected 1 or more")
    node = shutil.which(arguments.node)
    if not node:
        parser.error(f"{arguments.node} is not a program; give its path with --node or NODE")
    arguments.node = os.path.abspath(node)
    return arguments


def keep_state_in(directory: str) -> None:
    """Hides the account's options, state and caches, except the cache of pip."""
    for key in [key for key in os.environ if key.startswith("NODE_")]:
        del os.environ[key]
    if "PYTHONPATH" in os.environ:
        os.environ["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, os.environ["PYTHONPATH"].split(os.pathsep)))
    cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    os.environ.setdefault("PIP_CACHE_DIR", os.path.join(cache, "pip"))
    os.environ.update(XDG_STATE_HOME=directory, XDG_CACHE_HOME=os.path.join(directory, "cache"))


def restart_in_namespace() -> NoReturn:
    unshare = ["unshare", "--net", *(["--map-root-user"] if os.getuid() else [])]
    script = 'PATH=$PATH:/usr/sbin:/sbin ip link set lo up || exit 2; exec "$@"'
    os.execvp(unshare[0], [*unshare, "sh", "-c", script, "sh", sys.executable, *sys.argv, "--in-namespace"])


def main() -> int:
    arguments = parse_arguments()
    if arguments.ray and not arguments.in_namespace:
        restart_in_namespace()
    sizes = SMOKE if arguments.smoke else Sizes()
    # The worker takes the first Python on its PATH.
    os.environ["PATH"] = os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]])
    with tempfile.TemporaryDirectory(prefix="python-", ignore_cleanup_errors=True) as directory:
        keep_state_in(directory)
        with contextlib.chdir(directory):
            lab = Lab(arguments.node)
            try:
                lab.start(workers=arguments.workers, slots=WORKERS // arguments.workers)
                os.environ.update(MUTIRAO_PROGRAM=arguments.node, NODE_TO=f"127.0.0.1:{lab.port}")
                figures = measure(sizes, arguments.rounds, arguments.trivial or arguments.ray, arguments.ray)
            finally:
                lab.stop()
    return 0 if report(figures, sizes, has_targets=not arguments.smoke) else 1


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    signal.signal(signal.SIGHUP, signal.default_int_handler)
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(2)
    except Exception:
        traceback.print_exc()
        sys.exit(2)
