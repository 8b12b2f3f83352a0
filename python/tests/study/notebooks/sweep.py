"""Calls that use the project from its subdirectory. `python sweep.py BACKEND` prints a line of JSON for each.

A line has the name of the call, its result or its error, and a stamp that differs whenever the call really runs.
"""

import dataclasses
import enum
import glob
import importlib
import json
import os
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.append(str(ROOT / "src"))


class Grade(enum.Enum):
    LOW = 0
    HIGH = 1


@dataclasses.dataclass
class Score:
    value: float
    grade: Grade


def text(name):
    return Path(os.pardir, "data", f"{name}.txt").read_text()


def config():
    return json.loads((ROOT / "config.json").read_text())


def optional():
    return os.path.exists("../data/optional")


def pattern():
    return sorted(Path(path).read_text() for path in glob.glob("../data/logs/*.log"))


def folder():
    """Compiled code lists and reads it."""
    from pyarrow import fs

    disk = fs.LocalFileSystem()
    parts = disk.get_file_info(fs.FileSelector("../data/parts"))
    return sorted(disk.open_input_file(part.path).read() for part in parts)


def module():
    import rates

    return rates.RATE


def score():
    import h5py

    return Score(len(h5py.__name__), Grade.HIGH)


def stamped(function, *args):
    return function(*args), os.urandom(8).hex()


def report(name, call):
    if error := call.exception():
        line = {"error": str(error)}
    else:
        value, stamp = call.result()
        is_own = type(value) is Score and value.grade is Grade.HIGH
        line = {"value": f"{value!r} {is_own}", "stamp": stamp}
    print(json.dumps([name, line]), flush=True)


def main(backend):
    if backend == "loky":
        from joblib.externals import loky

        pool = loky.ProcessPoolExecutor(1)
    else:
        import mutirao

        # A process may remember what it has read, so that would count for its later calls too.
        options = {"batch": "sweep", "update": True, "max_tasks_per_child": 1} if backend == "update" else {}
        pool = mutirao.Executor(1 if options else None, **options)
    calls = {name: pool.submit(stamped, text, name) for name in ("first", "second")}
    calls |= {it.__name__: pool.submit(stamped, it) for it in (config, optional, pattern, folder, module, score)}
    for name, call in calls.items():
        report(name, call)

    (ROOT / "src/tuning.py").write_text("RATE = 1")
    tuning = importlib.import_module("tuning")
    report("imported", pool.submit(stamped, lambda: tuning.RATE))
    (ROOT / "src/tuning.py").write_text("RATE = 50")
    importlib.reload(tuning)
    if backend == "loky":
        # Only its new processes see a reload.
        pool.shutdown()
        pool = loky.ProcessPoolExecutor(1)
    with pool:
        report("reloaded", pool.submit(stamped, lambda: tuning.RATE))


if __name__ == "__main__":
    main(sys.argv[1])
