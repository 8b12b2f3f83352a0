"""`update=True` finds a call again whatever its objects' addresses, and its result cannot be told from a new one."""

import importlib.util
import json
import os
import pickle
import struct
import subprocess
import sys
import tempfile
import uuid

import cloudpickle
import mutirao
import pytest
from mutirao._cache._identity import Digest, has_state
from mutirao._pickling import _answers, _classes, _data
from nodes import counts, until


@pytest.fixture
def options(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return {"batch": uuid.uuid4().hex, "update": True}


def run(script, *arguments, seed=1):
    """Returns what the script has printed as JSON."""
    variables = {**os.environ, "PYTHONHASHSEED": str(seed)}
    # The seed is only for the script's own interpreter. As a variable of its calls, it would count as a change.
    script = "del __import__('os').environ['PYTHONHASHSEED']\n" + script
    return json.loads(subprocess.check_output([sys.executable, "-B", "-c", script, *arguments], env=variables))


# Each script makes `values`, all of which a call could tell apart.
VALUES = {
    "logging": """
import abc, logging, weakref
class Tags(set): pass
class Node:
    def __init__(self, name=""): self.name, self.next = name, set()
class Shape(abc.ABC): pass
for kind in [type(name, (), {}) for name in "abcdef"]: Shape.register(globals().setdefault(kind.__name__, kind))
alike = [Node() for _ in range(30)]
random.shuffle(alike)
ring = [Node(name) for name in "abcdef"]
for at, node in enumerate(ring): node.next |= {ring[at - 1], ring[at - 2]}
values = [
    logging.getLogger("a"), logging.getLogger("b"), Tags("abcdef"), Tags("abcdeg"), set("abcdef"), Shape,
    set(ring), (ring, weakref.WeakSet(ring)), (ring, weakref.WeakSet(ring[1:])),
    (set(alike[:9]), alike), (set(alike[1:10]), alike), (alike, set(alike[:9])), set(alike[:9]), set(alike[:8]),
    (set(alike[:9]), set(alike[5:14])), (set(alike[:9]), set(alike[6:15])),
]
""",
    "sklearn": """
import numpy as np
from sklearn import ensemble, feature_extraction, linear_model, neighbors, pipeline, preprocessing, svm
x = np.random.default_rng(0).random((30, 3))
models = lambda: [
    ensemble.RandomForestClassifier(2, random_state=0), svm.SVC(random_state=0), neighbors.KNeighborsClassifier(),
    pipeline.make_pipeline(preprocessing.StandardScaler(), linear_model.LogisticRegression()),
]
values = models() + [model.fit(x, x[:, column] > 0.5) for column in (0, 1) for model in models()]
values += [feature_extraction.text.TfidfVectorizer(stop_words=[word]).fit(["aa bb cc"]) for word in ("aa", "bb")]
""",
    "attrs": """
import attrs
def make(default):
    @attrs.frozen(cache_hash=True)
    class Config:
        rate: float = attrs.field(default=default, validator=attrs.validators.gt(0))
    return Config
values = [make(1)(1), make(1)(2), make(2)(1), {make(1)(rate) for rate in (1, 2, 3)}]
""",
    "pydantic": """
import enum, typing, pydantic
T = typing.TypeVar("T")
class Mode(enum.Enum):
    FAST = 1
class Box(pydantic.BaseModel, typing.Generic[T]):
    content: T
@pydantic.dataclasses.dataclass
class Pair:
    mode: Mode = Mode.FAST
def make(limit=1, step=1, default="a.B:111111111111"):
    unrelated = random.random()
    class Config(pydantic.BaseModel):
        rate: float = pydantic.Field(0.1, le=limit)
        modes: tuple[Mode, Mode] = (Mode.FAST, Mode.FAST)
        note: dict = {"type": "model", "ref": default}
        parent: typing.Optional["Config"] = None
        @pydantic.field_validator("rate")
        @classmethod
        def scale(cls, rate): return rate * step
    return Config
changed = make()(rate=0.5)
if sys.argv[1] == "first":
    changed.rate = 0.5
values = [
    make()(), make()(rate=0.1), changed, make(limit=2), make(step=2), make(default="a.B:222222222222"), make(),
    Box[int](content=1), Box[float](content=1), Box[Pair](content=Pair()), Pair(), pydantic.TypeAdapter(list[Pair]),
]
""",
    "torch": """
import torch
from torch import nn
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2), nn.LSTM(2, 2))
    def forward(self, x): return self.layers(x)[0]
def trained(steps, rate=0.1, seed=0):
    torch.manual_seed(seed)
    net = Net()
    optimizer = torch.optim.Adam(net.parameters(), rate)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    for _ in range(steps):
        net(torch.eye(2)).sum().backward()
        optimizer.step()
    return net, optimizer, schedule
def hooked(*hooks):
    for _ in range(int(os.environ["PYTHONHASHSEED"])): nn.ReLU().register_forward_hook(print)
    layer = nn.ReLU()
    for hook in hooks: layer.register_forward_hook(hook)
    return layer
grid = torch.arange(4.0).view(2, 2)
zeros = [torch.zeros(2, dtype=kind) for kind in (torch.int16, torch.float16, torch.bfloat16, torch.uint16, torch.bool)]
values = [
    grid, grid.t(), grid[0], grid[1], grid[:, 0], grid + 1, grid.clone().requires_grad_(), nn.Parameter(grid), *zeros,
    [grid, grid], [grid, grid.clone()], [grid[0], grid[1]], grid.to_sparse(), (grid + 1).to_sparse(), torch.empty(0),
    grid.to("meta"), grid * 1j, (grid * 1j).conj(), torch.Generator().manual_seed(1), torch.Generator().manual_seed(2),
    trained(0), trained(1), trained(0, rate=0.2), trained(0, seed=1), trained(0)[0], trained(0)[0].eval(),
    trained(1)[0].state_dict(), torch.utils.data.DataLoader(torch.utils.data.TensorDataset(grid)),
    hooked(), hooked(min, max), hooked(max, min),
]
""",
}


@pytest.mark.parametrize("library", VALUES)
def test_a_digest_depends_on_the_value_and_not_on_the_process(library):
    if not importlib.util.find_spec(library):
        pytest.skip(f"{library} is not installed")
    script = f"""
import json, os, random, sys
from mutirao._cache._identity import digest_of
shift = [bytes(size) for size in range(random.randrange(2000))]
{VALUES[library]}
print(json.dumps(list(map(digest_of, values))))
"""
    digests = run(script, "first")
    assert run(script, "second", seed=2) == digests
    assert [digests.index(digest) for digest in digests] == list(range(len(digests)))


def test_the_digests_of_release_0_5_0_are_still_known():
    alike = {float("nan"), float("nan")}
    values = [{"a": [1, 2.5, b"c", None], "b": {"x", "y"}}, frozenset({(1, "a"), (2, "b")}), alike]
    assert [Digest(value).former for value in values] == [
        "421b1583866524ebf0d797901a349b18",
        "1e51e26ba7b934963a2dac12cf9a2fe0",
        "afc8b73a5d70b2ebd83cc12a36b1f90e",
    ]
    assert [Digest(value).text == Digest(value).former for value in values] == [True, True, False]


CLASSES = """
import collections, dataclasses, enum, json, sys, typing, uuid, mutirao
FACTOR = 1
class Colour(enum.Enum):
    RED = 1
class Access(enum.Flag):
    READ = 1
    WRITE = 2
class Base:
    registry = []
    def __init_subclass__(cls): SUBCLASSES.append(cls.__name__)
SUBCLASSES = []
@dataclasses.dataclass(frozen=True)
class Point(Base, typing.Generic[typing.TypeVar("T")]):
    colour: Colour
    def scaled(self): return FACTOR
class Diverged(Exception): pass
Row = collections.namedtuple("Row", "point")
def make(number):
    class Local:
        value = number
    return Local
First, Second = make(1), make(2)
def work(shared):
    point = Point(Colour.RED)
    nested = {Colour.RED: [Row(point), {point}]}
    return uuid.uuid4().hex, nested, Access.READ | Access.WRITE, Diverged(point), [Second(), First(), make(3)()], shared
class Shared: pass
class Initial: pass
def initialize(): sys.initial = Initial()
with mutirao.Executor(batch=sys.argv[1], update=True, initializer=initialize) as pool:
    mark, nested, access, error, local, shared = pool.submit(work, pool.share(Shared())).result()
    assert nested == {Colour.RED: [Row(Point(Colour.RED)), {Point(Colour.RED)}]}
    row = nested[Colour.RED][0]
    assert type(row) is Row and row.point.colour is Colour.RED and access is Access.READ | Access.WRITE
    assert type(error) is Diverged and type(shared) is Shared and SUBCLASSES == ["Point"]
    assert list(map(type, local[:2])) == [Second, First] and [it.value for it in local] == [2, 1, 3]
    FACTOR = 50
    assert row.point.scaled() == 50
    again, scaled, initial = pool.submit(lambda it: (uuid.uuid4().hex, it.point.scaled(), sys.initial), row).result()
    assert scaled == 50 and type(initial) is Initial
print(json.dumps([mark, again]))
"""


def test_a_reused_result_has_the_classes_of_the_script(cluster, options):
    assert run(CLASSES, options["batch"]) == run(CLASSES, options["batch"], seed=2)


def test_an_answer_of_release_0_5_0_gets_a_class_only_if_that_has_the_same_members():
    def make(number):
        class Local:
            def value(self):
                return number, Local

        return Local

    def load(*classes):
        counterparts = _classes.Counterparts(classes, answer.classes)
        with counterparts.in_use():
            value = _data.load(answer.pickled)
        return type(value) if counterparts.are_right(has_state) else None

    answer = _answers.unpack(struct.pack("<4s?4I", b"MUT\x01", False, 0, 0, 0, 2) + b"{}" + _data.dump(make(1)()))
    same, other = make(1), make(2)
    assert answer.reads == b"{}"
    assert [load(same), load(other), load(same, other), load(same, make(1))] == [same, None, same, None]


def test_objects_that_a_call_has_pickled_itself_get_the_classes_too():
    class Model:
        pass

    ids = _classes.report([Model])
    old_id = uuid.uuid4().hex
    stored = cloudpickle.dumps(Model()).replace(json.loads(ids)[0].encode(), old_id.encode())
    with _classes.Counterparts([Model], json.dumps([old_id]).encode()).in_use():
        assert type(pickle.loads(stored)) is Model


def test_a_long_result_is_loaded_whole():
    value = [os.urandom(3 << 20), bytearray(os.urandom(1 << 20)), "é" * (1 << 20), list(range(100_000))]
    assert _data.load(memoryview(_data.dump(value))) == value


def test_a_result_that_the_program_has_not_seen_answers_one_later_call(program, cluster, options, tmp_path_factory):
    marks = tmp_path_factory.mktemp("marks")

    def draw(_):
        return os.path.basename(tempfile.mkdtemp(dir=os.environ["MARKS"]))

    with mutirao.Executor(**options, env={"MARKS": str(marks)}) as pool:
        results = pool.map(draw, [0] * 4)
        seen = [next(results)]
        # A listing of `marks` during a call would count as that call's, and make its result stale.
        until("all have run", lambda: counts(program, options["batch"])["OK"] == 4)
        results.close()
        seen += pool.map(draw, [0] * 5)
    assert sorted(seen) == sorted(os.listdir(marks))


NOTEBOOK = """
import faulthandler, json, os, pathlib, signal, sys, threading, time
from IPython import InteractiveShell
faulthandler.dump_traceback_later(300, exit=True)
batch, has_ids, loop = sys.argv[1:]
signal.signal(signal.SIGINT, signal.default_int_handler)
shell = InteractiveShell.instance()
shell.showtraceback = lambda *_, **__: None
def run(name, text):
    shell.run_cell(text, cell_id=name if has_ids else None).raise_error()
def begun():
    return sorted(name[0] for name in os.listdir(os.environ["MARKS"]))
def is_blocked():
    # Python does not notice a signal that arrives just before a thread blocks on a lock.
    is_waiting = sys._current_frames()[threading.main_thread().ident].f_code.co_name == "wait"
    time.sleep(0.01)
    return is_waiting and ") S " in pathlib.Path("/proc/self/stat").read_text()
def interrupt():
    while len(begun()) < 4 or len(shell.user_ns.get("seen", ())) < 2 or not is_blocked():
        time.sleep(0.01)
    signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
run("setup", f'''
import dataclasses, fcntl, mutirao, os, tempfile
fcntl.flock(gate := os.open(os.environ["MARKS"], os.O_RDONLY), fcntl.LOCK_EX)
connect = lambda: mutirao.Executor(batch={batch!r}, update=True, inherit_env=True)
pool = connect()
def work(number):
    mark = tempfile.mkdtemp(prefix=str(number), dir=os.environ["MARKS"])
    if number:
        fcntl.flock(os.open(os.environ["MARKS"], os.O_RDONLY), fcntl.LOCK_SH)
    return Draw(mark)
''')
sweep = f'''
@dataclasses.dataclass
class Draw:
    value: str
seen = []
{loop}:
    assert type(draw) is Draw
    seen.append(draw.value)
'''
threading.Thread(target=interrupt, daemon=True).start()
try:
    run("sweep", sweep)
except KeyboardInterrupt:
    report = {"interrupted": shell.user_ns["seen"]}
run("other", "other = pool.submit(work, 0).result().value")
os.close(shell.user_ns["gate"])
for name in "resumed", "repeated":
    run("sweep", sweep + "# edited")
    report[name] = shell.user_ns["seen"], "".join(begun())
print(json.dumps({**report, "other": shell.user_ns["other"]}))
"""


@pytest.mark.parametrize(
    ("has_ids", "loop"),
    [
        ("yes", "for draw in pool.map(work, [0, 0, 1, 1])"),
        ("", "calls = [pool.submit(work, n) for n in [0, 0, 1, 1]]\nfor draw in (call.result() for call in calls)"),
        ("yes", "pool = connect()\nfor draw in (it.result() for it in [pool.submit(work, n) for n in [0, 0, 1, 1]])"),
    ],
    ids=["map", "submit in a terminal", "a new executor"],
)
def test_an_interrupted_cell_resumes_and_other_draws_stay_independent(
    cluster, options, monkeypatch, tmp_path_factory, has_ids, loop
):
    pytest.importorskip("IPython")
    monkeypatch.setenv("MARKS", str(tmp_path_factory.mktemp("marks")))
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path_factory.mktemp("ipython")))
    report = run(NOTEBOOK, options["batch"], has_ids, loop)
    resumed, begun = report["resumed"]
    assert resumed[:2] == report["interrupted"] and len(set(resumed)) == 4
    assert begun == "00011"
    assert len({*resumed, report["other"], *report["repeated"][0]}) == (5 if "connect" in loop else 9)
