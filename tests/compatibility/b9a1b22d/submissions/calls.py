"""The Python programs of cases.txt. `calls.py NAME [NEED]...` runs one of them, in the batch that BATCH names.

With LEAVE_CALLS, a program only submits its calls. Editing a function that is submitted changes its identity.
"""

import os
import subprocess
import sys
import zipfile
from pathlib import Path

import model
import mutirao

OFFSET = 0


def executor(**options):
    return mutirao.Executor(batch=os.environ["BATCH"], needs=sys.argv[2:], **options)


def show(*futures):
    if os.environ["LEAVE_CALLS"]:
        sys.exit()
    for future in futures:
        print(future.result())


def set_offset(offset):
    global OFFSET
    OFFSET = offset


def shifted(number):
    return number + OFFSET, os.environ["COLOUR"]


def read(path):
    return Path(path).read_text().strip()


def combine(name):
    Path(name).write_text(read("runs/a.csv") + " " + read("table/row"))
    return name


def greet():
    return subprocess.check_output("greet", text=True).strip()


def tiny_value():
    import tiny

    return tiny.VALUE


def plain():
    with executor() as pool:
        print(list(pool.map(model.double, [1, 2, 3], chunksize=2)))


def functions():
    pool = executor(update=True)
    show(
        pool.submit(model.double, 21),
        pool.submit(model.double, 21),
        pool.submit(lambda text, *, times: text * times, "é", times=2),
        pool.submit(sorted, {"b", "a"}),
        pool.submit(len, bytes(200_000)),
        pool.submit(sum, pool.share([1, 2, 3])),
        pool.submit(read, "number"),
    )


def options():
    limits = {"slots": 2, "memory": "512M", "timeout": 90.5, "attempts": 1, "local": True, "max_tasks_per_child": 5}
    pool = executor(update=True, initializer=set_offset, initargs=(100,), env={"COLOUR": "green"}, **limits)
    show(pool.submit(shifted, 1))


def files():
    datasets = ["table", os.path.abspath("number")]
    pool = executor(update=True, input="runs", dataset=datasets, output_dir="out", idle_worker_timeout=30)
    show(pool.submit(combine, "both"))
    print(read("out/both"))


def conda():
    show(executor(update=True, conda="environment.yml").submit(greet))


def packages():
    wheel = "./tiny-1.0-py3-none-any.whl"
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr("tiny.py", "VALUE = 7\n")
        archive.writestr("tiny-1.0.dist-info/METADATA", "Metadata-Version: 2.1\nName: tiny\nVersion: 1.0\n")
        archive.writestr("tiny-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        archive.writestr("tiny-1.0.dist-info/RECORD", "")
    show(executor(update=True, packages=[wheel]).submit(tiny_value))


def variables():
    return {"inherit_env": False} if os.environ.get("WITHOUT_VARIABLES") else {}


def client_submit():
    options = {"update": True, "input": ["number"], "env": {"COLOUR": "green"}, "job_timeout": 60}
    mutirao.Client().submit("cat number; echo $COLOUR", batch=os.environ["BATCH"], **options, **variables())


def client_each():
    rows = [{"rate": 0.5}, {"rate": 2}]
    mutirao.Client().each("echo {rate}", rows, batch=os.environ["BATCH"], update=True, **variables())


if __name__ == "__main__":
    globals()[sys.argv[1]]()
