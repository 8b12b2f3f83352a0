"""After a reload, a call computes what the caller computes, and no stored result of the old code answers it."""

from __future__ import annotations

import json
import uuid
from pathlib import Path

import pytest
from test_code import ELSEWHERE, run

pytestmark = pytest.mark.usefixtures("cluster")

# Each edit turns every 1 into 22, and deletes the lines that end in `# deleted`. `value()` then gives 22.
MODULES = {
    "constant.py": "RATE = 1\ndef value(): return RATE",
    "container.py": "RATES = {'a': [1]}\ndef value(): return RATES['a'][0]",
    "derived.py": "RATE = 1\nCOPY = RATE + 0\ndef value(): return COPY",
    "computed.py": "def compute(): return 1\nRATE = compute()\ndef value(): return RATE",
    "body.py": "def value(): return 1",
    "default.py": "def value(rate=1): return rate",
    "only_keyword.py": "def value(*, rate=1): return rate",
    "named_default.py": "RATE = 1\ndef value(rate=RATE): return rate",
    "attribute.py": "class A:\n    rate = 1\ndef value(): return A.rate",
    "method.py": "class A:\n    def rate(self): return 1\ndef value(): return A().rate()",
    "field.py": "import dataclasses\n@dataclasses.dataclass\nclass A:\n    rate: int = 1\ndef value(): return A().rate",
    "choice.py": "import enum\nclass A(enum.IntEnum):\n    RATE = 1\ndef value(): return A.RATE.value",
    "decorated.py": "def give(rate): return lambda f: lambda: rate\n@give(1)\ndef value(): pass",
    "cached.py": "import functools\n@functools.cache\ndef value(): return 1",
    "branch.py": "if True:\n    RATE = 1\nelse:\n    RATE = 0\ndef value(): return RATE",
    "package/__init__.py": "RATE = 1\ndef value():\n    from .inner import rate\n    return rate()",
    # Only `importlib.reload` keeps these names, and gives 1.
    "gone.py": "RATE = 1 # deleted\ndef value(): return globals().get('RATE', 22)",
    "gone_class.py": "class A: rate = 1 # deleted\ndef value():\n try: return A.rate\n except NameError: return 22",
}
OTHERS = {"package/inner.py": "import package\ndef rate(): return package.RATE"}
NAMES = [Path(name).parts[0].removesuffix(".py") for name in MODULES]

NOTEBOOK = """
    import json
    from IPython.core.interactiveshell import InteractiveShell
    from traitlets.config import Config
    shell = InteractiveShell.instance(config=Config(HistoryManager={"enabled": False}), ipython_dir="../ipython")
    def cell(code): shell.run_cell(code, store_history=True).raise_error()
    def edit(*names):
        for path in map(Path, names):
            lines = [line for line in path.read_text().splitlines() if not line.endswith("# deleted")]
            path.write_text("\\n".join(lines).replace("1", "22"))
            os.utime(path, (path.stat().st_mtime + 5,) * 2)
"""

RELOAD = "for module in modules: importlib.reload(module)"


@pytest.mark.parametrize(
    ("mode", "reload", "start"),
    [("0", RELOAD, ELSEWHERE), ("0", "%autoreload", ""), ("1", "", ""), ("2", "", ELSEWHERE), ("3", "", "")],
    ids=["importlib", "now", "explicit", "all", "complete"],
)
def test_calls_follow_any_edit(tmp_path: Path, mode: str, reload: str, start: str) -> None:
    pytest.importorskip("IPython")
    text = f"""{NOTEBOOK}
    cell("%load_ext autoreload\\n%autoreload {mode}\\n%aimport {",".join(NAMES)}")
    cell("import importlib, json, mutirao, sys; modules = [sys.modules[name] for name in {NAMES}]")
    cell("pool = mutirao.Executor(1)")
    show = '''with mutirao.Executor(1, batch="{uuid.uuid4().hex}", update=True) as resumed:
        # Otherwise each call would bring a new module, and so need a new process.
        pool.submit(len, modules), resumed.submit(len, modules)
        here = [module.value() for module in modules]
        there = [list(it.map(lambda module: module.value(), modules)) for it in (pool, resumed)]
        print(json.dumps([here, *there], separators=",:"))'''
    cell(show)
    edit(*{list(MODULES)})
    cell({reload or "pass"!r})
    cell(show)
    """
    before, after = map(json.loads, run(tmp_path / "project", {**MODULES, **OTHERS}, text, start)[0])
    assert before == [[1] * len(NAMES)] * 3
    here, *there = (dict(zip(NAMES, values)) for values in after)
    assert there == [here] * 2
    unchanged = {"gone", "gone_class"} if reload == RELOAD else set()
    assert {name for name, value in here.items() if value != 22} == unchanged


def test_an_exact_patch_keeps_the_state_of_a_module_and_reaches_calls_at_once(tmp_path: Path) -> None:
    pytest.importorskip("IPython.extensions.deduperreload")
    files = {"early.py": "RATES = [1]", "rates.py": "RATE = 1\nSEEN = list()\ndef value(): return RATE + 1"}
    text = f"""{NOTEBOOK}
    cell("%load_ext autoreload\\n%autoreload 2\\nimport early, rates")
    cell("rates.SEEN.append('kept')")
    edit("early.py")
    cell("import mutirao; pool = mutirao.Executor(1)")
    cell("def look():\\n import unloaded\\n return *early.RATES, rates.value(), unloaded.RATE")
    cell("print(*pool.submit(look).result())")
    edit("unloaded.py")
    cell("print(*pool.submit(look).result())")
    shell.user_ns["edit"] = edit
    cell("pool.submit(look).result(); edit('rates.py')\\n%autoreload\\nprint(*pool.submit(look).result(), *rates.SEEN)")
    """
    printed = run(tmp_path / "project", {**files, "unloaded.py": "RATE = 1"}, text)[0]
    assert " ".join(printed) == "22 2 1 22 2 22 22 44 22 kept"


def test_a_reload_without_an_edit_reaches_the_calls(tmp_path: Path) -> None:
    text = """
        import mutirao, config
        with mutirao.Executor(1) as pool:
            for rate in "23":
                Path("rate").write_text(rate)
                importlib.reload(config)
                print(pool.submit(lambda: config.RATE).result())
    """
    assert run(tmp_path, {"config.py": "RATE = open('rate').read()", "rate": "1"}, text) == (["2", "3"], "")


def test_a_deleted_name_travels_only_with_calls_that_may_use_it(tmp_path: Path) -> None:
    text = f"""
        import mutirao, tools
        def stamp():
            with mutirao.Executor(batch="{uuid.uuid4().hex}", update=True) as pool:
                return pool.submit(tools.stamp).result()
        Path("tools.py").write_text("import os\\ndef stamp(): return os.urandom(8)")
        importlib.reload(tools)
        first = stamp()
        with mutirao.Executor(1) as pool:
            print(pool.submit(hasattr, tools, "RATE").result())
        with mutirao.Executor(1) as pool:
            print(pool.submit(tools.old).result())
        del sys.modules["tools"]
        import tools
        print(stamp() == first)
    """
    assert run(tmp_path, {"tools.py": "RATE = 1\ndef old(): return RATE"}, text)[0] == ["True", "1", "True"]


def test_a_value_that_another_module_has_taken_before_a_reload_is_named(tmp_path: Path) -> None:
    files = {
        "inner.py": "RATE = 1\nSAME = 1",
        "early.py": "import inner as it\ndef fit(rate=it.RATE, same=it.SAME): pass",
        "lazy.py": "import inner\ndef fit(): return inner.RATE",
        "reloaded.py": "import inner\nDOUBLE = 2 * inner.RATE",
    }
    text = """
        import mutirao, early, lazy, reloaded, inner
        Path("inner.py").write_text("RATE = 22\\nSAME = 1")
        importlib.reload(inner), importlib.reload(reloaded)
        with mutirao.Executor() as pool:
            pool.submit(len, [early, lazy, reloaded]).result()
    """
    notes = run(tmp_path, files, text)[1]
    assert notes == "mutirao: early still has inner.RATE from before a reload, unlike the calls; reload early\n"
