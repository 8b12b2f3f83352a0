"""Calls run the code that the caller has loaded, in the caller's surroundings."""

from __future__ import annotations

import json
import os
import textwrap
from pathlib import Path

import pytest
from mutirao._files import _disks
from mutirao._software import _versions
from nodes import Nodes
from test_executor import printed_by

# Makes the workers take the caller for another machine, on which all directories have the same names and inodes.
ELSEWHERE = "import mutirao._files._disks\nmutirao._files._disks.machine = lambda: 'another'\n"


def run(directory: Path, files: dict[str, str], text: str, start: str = "") -> tuple[list[str], str]:
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(content)
    imports = "import importlib, os, sys\nfrom pathlib import Path\n"
    printed, notes = printed_by(directory, imports + start + textwrap.dedent(text))
    return printed.split(), notes


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("start", ["", ELSEWHERE], ids=["here", "elsewhere"])
def test_only_a_reload_that_succeeds_changes_the_calls(tmp_path: Path, start: str) -> None:
    text = """
        sys.dont_write_bytecode = True
        import contextlib, mutirao, rates, gone
        def show():
            with mutirao.Executor() as pool:
                print(pool.submit(lambda: rates.RATE + gone.RATE).result())
        os.remove("gone.py")
        Path("rates.py").write_text("RATE = (")
        with contextlib.suppress(SyntaxError):
            importlib.reload(rates)
        show()
        Path("rates.py").write_text("RATE = 2")
        importlib.reload(rates)
        Path("rates.py").write_text("RATE = 3")
        with mutirao.Executor() as outer:
            outer.submit(show).result()
    """
    assert run(tmp_path, {"rates.py": "RATE = 1", "gone.py": "RATE = 10"}, text, start)[0] == ["11", "12"]


@pytest.mark.usefixtures("cluster")
def test_a_module_edited_before_the_import_of_the_package_is_recovered_or_refused(tmp_path: Path) -> None:
    files = {"cached.py": "RATE = abs(1)", "constant.py": "RATE = 1", "method.py": "class A:\n def f(self): return 1"}
    text = """
        import time
        # The start of a process and the times of files are known only to a tick.
        time.sleep(0.05)
        sys.dont_write_bytecode = False
        import cached
        sys.dont_write_bytecode = True
        import constant, method
        sys.dont_write_bytecode = False
        for path in map(Path, ["cached.py", "constant.py", "method.py"]):
            path.write_text(path.read_text().replace("1", "22"))
        import mutirao
        with mutirao.Executor() as pool:
            print(pool.submit(lambda: cached.RATE).result())
            for module in (constant, method):
                print(f"importlib.reload({module.__name__})" in str(pool.submit(str, module).exception()))
    """
    assert run(tmp_path, files, text)[0] == ["1", "True", "True"]


@pytest.mark.usefixtures("cluster")
def test_on_the_same_machine_paths_are_real_and_modules_are_found_by_any_means(tmp_path: Path) -> None:
    files = {"tools/__init__.py": "def where(): return __file__, __path__", "shapes.py": "class Square: sides = 4"}
    text = """
        import multiprocessing, pickle, mutirao, shapes, tools
        Path("stored").write_bytes(pickle.dumps(shapes.Square()))
        Path("shapes.py").write_text("class Square: sides = 55")
        look = lambda: (tools.where(), sys.argv, sys.path)
        sides = lambda: pickle.loads(Path("stored").read_bytes()).sides
        with multiprocessing.get_context("fork").Manager() as manager, mutirao.Executor() as pool:
            print(pool.submit(look).result() == look(), pool.submit(sides).result())
            importlib.reload(shapes)
            queue = manager.Queue()
            pool.submit(lambda name: queue.put(importlib.import_module(name).NAME), "plugin").result()
            print(pool.submit(sides).result(), queue.get())
    """
    assert run(tmp_path, {**files, "plugin.py": "NAME = 'found'"}, text)[0] == ["True", "4", "55", "found"]


@pytest.mark.usefixtures("cluster")
def test_another_machine_gets_linked_subpackages_but_neither_unnamed_credentials_nor_the_key(tmp_path: Path) -> None:
    for directory in ("tools", "common"):
        (tmp_path / directory).mkdir()
    (tmp_path / "tools/linked").symlink_to("../common")
    (tmp_path / "common/circle").symlink_to("../tools")
    text = """
        import multiprocessing.managers
        os.environ["PASSWORD"] = "secret"
        key = lambda: bytes(multiprocessing.current_process().authkey)
        def look():
            is_copy = importlib.import_module("tools.linked").__file__.startswith(os.environ["SETUP_DIR"])
            return is_copy, os.getenv("password".upper()), *sys.argv
        with mutirao.Executor() as pool:
            print(*pool.submit(look).result(), pool.submit(key).result() == key())
    """
    files = {"tools/__init__.py": "", "common/__init__.py": ""}
    assert run(tmp_path, files, text, ELSEWHERE)[0] == ["True", "None", "main.py", "False"]


@pytest.mark.usefixtures("cluster")
def test_another_machine_gets_the_arguments_only_for_code_that_reads_them(tmp_path: Path) -> None:
    text = """
        sys.argv.append("--password=secret")
        import options
        with mutirao.Executor() as pool:
            print(pool.submit(lambda: "secret" in Path(os.environ["SETUP_DIR"], "caller").read_text()).result())
            print(pool.submit(lambda: options.LAST).result())
    """
    files = {"options.py": "import sys; LAST = sys.argv[-1]"}
    assert run(tmp_path, files, text, ELSEWHERE)[0] == ["False", "--password=secret"]


def test_a_private_cluster_follows_variables_between_calls(tmp_path: Path) -> None:
    if "NODE_TO" in os.environ:
        pytest.skip("somebody else has a master on the default port")
    text = """
        import mutirao
        with mutirao.Executor(1) as pool:
            for value in "ab":
                os.environ["NODE_RANK"] = value
                print(pool.submit(os.getenv, "NODE_RANK").result())
            del os.environ["NODE_RANK"]
            print(pool.submit(os.getenv, "NODE_RANK").result())
    """
    assert run(tmp_path, {}, text)[0] == ["a", "b", "None"]


def test_what_a_reload_leaves_old_in_another_module_is_named(tmp_path: Path) -> None:
    text = """
        import mutirao._code._kit, inner, outer
        Path("inner.py").write_text("RATE = 22\\ndef same(): pass")
        importlib.reload(inner)
        kit = mutirao._code._kit.Kit([])
        kit.notice(outer)
        kit.write(Path("kit"))
    """
    notes = run(tmp_path, {"inner.py": "RATE = 1\ndef same(): pass", "outer.py": "from inner import *"}, text)[1]
    assert notes == "mutirao: outer still has inner.RATE from before a reload, unlike the calls; reload outer\n"


def test_equal_inodes_on_two_machines_count_only_on_a_disk_of_the_network() -> None:
    assert _disks.are_same(("server", 1, 7, False), ("client", 2, 7, True))
    assert not _disks.are_same(("server", 1, 7, False), ("client", 2, 8, True))
    assert not _disks.are_same(("one", 1, 7, False), ("clone", 1, 7, False))


def test_a_worker_with_another_version_of_a_used_library_is_named_once(nodes: Nodes, tmp_path: Path) -> None:
    files = {}
    for version in "12":
        for name in ("used", "idle"):
            files[f"{version}/site-packages/{name}.py"] = ""
            files[f"{version}/site-packages/lib_{name}-{version}.0.dist-info/RECORD"] = f"{name}.py,,"
    master = nodes.master("master")
    nodes.worker(master, "dusty", env={"PYTHONPATH": tmp_path / "1/site-packages"})
    text = f"""
        sys.path.append(os.path.abspath("2/site-packages"))
        for _ in range(2):
            with mutirao.Executor(to="{master.address}") as pool:
                pool.submit(exec, "import used").result()
    """
    notes = run(tmp_path, files, text, ELSEWHERE)[1]
    assert notes.count("the worker 'dusty' has used 1.0 instead of 2.0, so") == 1, notes


@pytest.mark.parametrize("report", [{"pytest": "\x1b[2J"}, {"pytest": []}, {"this": "1"}, {"../pytest": "1"}])
def test_a_false_report_of_versions_shows_and_imports_nothing(
    report: object, capsys: pytest.CaptureFixture[str]
) -> None:
    assert _versions.differences({}, json.dumps(report).encode()) == ""
    assert capsys.readouterr().out == ""
