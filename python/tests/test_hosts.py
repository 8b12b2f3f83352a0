"""The executor inside programs that have an event loop of their own: asyncio, and a kernel of Jupyter."""

import asyncio
import contextlib
import os
import sys
import time
from pathlib import Path

import mutirao
import pytest
from jupyter_client import KernelManager
from jupyter_client.kernelspec import KernelSpec
from nodes import PATIENCE, until

pytestmark = pytest.mark.usefixtures("cluster")


def process_in(file):
    return int(until("the call runs", lambda: file.exists() and file.read_text()))


def has_ended(process):
    try:
        os.kill(process, 0)
    except ProcessLookupError:
        return True
    return False


def test_asyncio_gets_results_and_exceptions():
    async def main(pool):
        run = asyncio.get_running_loop().run_in_executor
        assert await asyncio.gather(*(run(pool, lambda n: n * n, n) for n in range(20))) == [n * n for n in range(20)]
        with pytest.raises(ZeroDivisionError):
            await run(pool, divmod, 1, 0)

    with mutirao.Executor() as pool:
        asyncio.run(main(pool))


def test_asyncio_goes_on_during_a_call_and_stops_it_by_cancelling(tmp_path):
    file = tmp_path / "process"

    def stay():
        Path(file).write_text(str(os.getpid()))
        time.sleep(3600)

    async def main(pool):
        run = asyncio.get_running_loop().run_in_executor
        call = run(pool, stay)
        process = await asyncio.to_thread(process_in, file)
        call.cancel()
        await asyncio.to_thread(until, "the call has stopped", lambda: has_ended(process))
        assert await run(pool, abs, -1) == 1

    with mutirao.Executor() as pool:
        asyncio.run(main(pool))


class Notebook:
    def __init__(self, manager, client):
        self.interrupt = manager.interrupt_kernel
        self.client = client

    def begin(self, code):
        # Otherwise the kernel drops a cell that arrives right after one has failed.
        return self.client.execute(code, stop_on_error=False)

    def output(self, cell):
        """Waits for the end of a cell, and returns what it shows: its streams, its value and its error."""
        shown = {}
        while True:
            message = self.client.get_iopub_msg(timeout=PATIENCE)
            kind, content = message["msg_type"], message["content"]
            if message["parent_header"].get("msg_id") != cell:
                continue
            if kind == "stream":
                shown[content["name"]] = shown.get(content["name"], "") + content["text"]
            elif kind == "execute_result":
                shown["value"] = content["data"]["text/plain"]
            elif kind == "error":
                shown.update(error=content["ename"], traceback="\n".join(content["traceback"]))
            elif kind == "status" and content["execution_state"] == "idle":
                return shown

    def run(self, code):
        return self.output(self.begin(code))


class ThisPython(KernelManager):
    kernel_spec = KernelSpec(argv=[sys.executable, "-m", "ipykernel_launcher", "-f", "{connection_file}"])


@contextlib.contextmanager
def kernel_in(directory):
    state = Path(os.environ["XDG_STATE_HOME"])
    manager = ThisPython(ip="127.0.0.1", connection_file=str(state / "kernel.json"))
    manager.start_kernel(cwd=directory, env={**os.environ, "IPYTHONDIR": str(state / "ipython")})
    client = manager.client()
    try:
        client.start_channels()
        client.wait_for_ready(timeout=PATIENCE)
        yield Notebook(manager, client)
    finally:
        client.stop_channels()
        manager.shutdown_kernel(now=True)


@pytest.fixture
def notebook(isolation, tmp_path):
    """A kernel whose first cell has made the executor `pool`."""
    with kernel_in(tmp_path) as notebook:
        assert "error" not in notebook.run("import mutirao, os, pathlib, sys, time\npool = mutirao.Executor()")
        yield notebook


def test_jupyter_runs_functions_and_classes_of_cells(notebook):
    notebook.run("class Point:\n    def __init__(self, x): self.x = x")
    notebook.run("def moved(point): return Point(point.x + 1)")
    cell = "point = pool.submit(moved, Point(1)).result()\ntype(point) is Point, point.x"
    assert notebook.run(cell) == {"value": "(True, 2)"}
    notebook.run("def moved(point): return Point(point.x + 10)")
    assert notebook.run(cell) == {"value": "(True, 11)"}

    notebook.run("def broken(): return 1 / 0")
    shown = notebook.run("pool.submit(broken).result()")
    assert shown["error"] == "ZeroDivisionError"
    assert "in broken" in shown["traceback"]


def test_jupyter_shows_prints_in_the_cell_that_made_the_call(notebook):
    notebook.run("def greet(name):\n    print('olá', name)\n    print('careful', file=sys.stderr)")
    for name in ["Ana", "Rui"]:
        shown = notebook.run(f"pool.submit(greet, {name!r}).result()")
        assert shown == {"stdout": f"olá {name}\n", "stderr": "careful\n"}


def test_jupyter_shows_late_prints_in_the_cell_that_waits(notebook, tmp_path):
    """nbconvert drops what arrives for a cell that has ended."""
    notebook.run(f"gate = pathlib.Path({str(tmp_path)!r}, 'gate')\nos.mkfifo(gate)")
    notebook.run("call = pool.submit(lambda: print(gate.read_text()))")
    assert notebook.run("gate.write_text('late')\ncall.result()") == {"stdout": "late\n"}


@pytest.mark.parametrize(
    "code", ["list(pool.map(stay, 'ab'))", "with mutirao.Executor() as own: [own.submit(stay, n) for n in 'ab']"]
)
def test_an_interrupt_of_jupyter_stops_the_calls_and_leaves_the_pool_usable(notebook, tmp_path, code):
    notebook.run(
        f"def stay(name):\n    pathlib.Path({str(tmp_path)!r}, name).write_text(str(os.getpid()))\n    time.sleep(3600)"
    )
    cell = notebook.begin(code)
    processes = [process_in(tmp_path / name) for name in "ab"]
    notebook.interrupt()
    assert notebook.output(cell)["error"] == "KeyboardInterrupt"
    until("the calls have stopped", lambda: all(map(has_ended, processes)))
    assert notebook.run("pool.submit(abs, -1).result()") == {"value": "1"}
