"""What a script has set up, beyond `test_like_standard_pool`: warnings, neighbours, `update=True` and errors."""

import importlib
import subprocess
import sys
import textwrap
import threading
import time
import uuid
import warnings
from pathlib import Path

import mutirao
import pytest
import test_labs
from conftest import default_port_is_taken
from mutirao._pickling import _data
from nodes import PATIENCE

labs = test_labs.labs


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Runs a script beside a module `settings`. Returns its output and its notes."""
    monkeypatch.chdir(tmp_path)
    Path("settings.py").write_text("import random\nRATE = 1\nLOCK = None\nRANDOM = random.Random(1)\nOTHER = {}")
    Path("unused.py").write_text("KEY = ''")

    def run(text, imports="mutirao, os, settings, unused"):
        Path("main.py").write_text(f"import {imports}\n" + textwrap.dedent(text))
        ended = subprocess.run([sys.executable, "-B", "main.py"], capture_output=True, text=True, timeout=PATIENCE)
        assert ended.returncode == 0, ended.stderr
        return ended.stdout.strip(), ended.stderr

    return run


def test_one_warning_names_what_cannot_be_sent(cluster, run):
    printed, notes = run("""
        import random, threading
        settings.RATE, settings.LOCK, settings.RANDOM = 7, threading.Lock(), random.Random(2)
        unused.KEY = threading.Lock()
        for _ in range(2):
            with mutirao.Executor() as pool:
                print(pool.submit(lambda: (settings.RATE, settings.LOCK, settings.RANDOM.randrange(99))).result())
    """)
    assert printed == "(7, None, 17)\n(7, None, 17)"
    assert notes.count("\n") == 1 and "settings.LOCK (cannot pickle" in notes and "unused" not in notes
    assert "settings.RANDOM (it has a random generator" in notes


def test_a_module_that_an_earlier_import_has_bound_is_no_changed_attribute(cluster, run):
    Path("early.py").write_text("import sys\nRATE = 1")
    script = """
        from mutirao._code import _attributes
        sys.path.append("elsewhere")
        early.RATE = 7
        with mutirao.Executor() as pool:
            print(pool.submit(lambda: early.RATE).result())
        print(*_attributes._unlike_source("early", {"sys": sys, "RATE": early.RATE}))
    """
    assert run(script, "sys, early, mutirao") == ("7\nRATE", "")


@test_labs.pytestmark
def test_a_changed_attribute_reaches_a_neighbour_only_if_that_is_allowed(labs, nodes, run, monkeypatch):
    monkeypatch.delenv("NODE_NEIGHBOURS")
    script = """
        import decimal
        decimal.getcontext().prec = 5
        unused.KEY = "hush-hush"
        {}
        with mutirao.Executor({}) as pool:
            work = lambda: (settings.RATE, decimal.getcontext().prec, os.environ["RESIDENT_GUEST"])
            print(*pool.submit(work).result())
    """
    assert run(script.format("", "neighbours=True")) == ("1 5 1", "")
    assert run(script.format("settings.RATE = 7", "neighbours=True")) == ("7 5 1", "")
    labs.add_worker()
    assert run(script.format("settings.RATE = 'hush-hush'", ""))[0] == "hush-hush 5 0"
    files = [path for name in ("away", "guest-room") for path in (nodes.directory / name).rglob("*") if path.is_file()]
    assert any(path.name == "setup" for path in files) and not any(b"hush-hush" in it.read_bytes() for it in files)


def test_changes_count_for_an_update_only_where_they_may_matter(cluster, run):
    batch = uuid.uuid4().hex

    def tokens(change):
        return run(f"""
            import decimal, warnings
            {change}
            with mutirao.Executor(batch={batch!r}, update=True) as pool:
                for work in lambda: settings and os.urandom(4), lambda: os.urandom(4):
                    print(pool.submit(work).result().hex())
        """)[0].split()

    first = tokens("")
    for change, reruns in [
        ("settings.RATE = 1; unused.KEY = 'a'; warnings.simplefilter('ignore')", [False, False]),
        ("settings.OTHER['k'] = {'a', 'b', 'c'}", [True, False]),
        ("decimal.getcontext().prec = 9", [True, True]),
        ("warnings.simplefilter('error', UserWarning)", [True, True]),
    ]:
        second = tokens(change)
        assert [one != other for one, other in zip(first, second)] == reruns, change
        assert tokens(change) == second, change


def test_an_error_names_the_global_that_cannot_be_pickled(cluster, run):
    printed, _ = run("""
        import threading
        GUARD = threading.Lock()
        def helper(): return GUARD
        with mutirao.Executor() as pool:
            print(repr(pool.submit(lambda: helper()).exception()))
    """)
    assert printed.startswith("TypeError") and "the global 'GUARD', which helper uses" in printed
    assert "initializer=" in printed


def test_a_plain_call_prints_nothing_and_a_timeout_only_the_stack_of_the_user(run):
    if default_port_is_taken():
        pytest.skip("a master listens at the usual address")
    printed, notes = run("""
        import time
        with mutirao.Executor() as pool:
            print(pool.submit(pow, 2, 3).result())
        def slow(): time.sleep(600)
        with mutirao.Executor(timeout=0.2, attempts=1) as pool:
            pool.submit(slow).exception()
    """)
    assert printed == "8"
    title, _, frame = notes.strip().splitlines()
    assert title.startswith("Timeout") and frame.endswith("in slow")


def test_the_option_for_warnings_of_the_workers_still_counts(cluster):
    with mutirao.Executor(env={"PYTHONWARNINGS": "error::UserWarning"}) as pool:
        assert type(pool.submit(warnings.warn, "careful").exception()) is UserWarning


def test_a_map_ends_with_an_error_if_the_connection_does(nodes):
    # Nothing is left to cancel the call, so it would keep a slot of the shared cluster.
    master = nodes.master("master")
    nodes.worker(master, "worker")
    with mutirao.Executor(to=master.address) as pool, pytest.raises(mutirao.ClusterError):
        results = pool.map(time.sleep, [600])
        pool._calls.bridge._process.terminate()
        next(results)


def test_a_callback_may_wait_for_another_call(cluster):
    results = []
    is_done = threading.Event()
    with mutirao.Executor() as pool:
        first = pool.submit(subprocess.run, ["sleep", "0.1"])
        first.add_done_callback(lambda _: (results.append(pool.submit(pow, 2, 3).result()), is_done.set()))
        assert is_done.wait(PATIENCE)
    assert results == [8]


def test_a_stored_pickle_finds_the_modules_of_release_0_6():
    stored = b"cmutirao._data\nbuild\n(Vcomplex\nI1\nI2\ntR."
    assert _data.load(stored) == _data.load_data(stored) == 1 + 2j
    for old, new in mutirao._aliases.ALIASES.items():
        assert importlib.import_module(old) is sys.modules[new]
