"""Sends the classes of a script, and prints those that a call sees otherwise than the script."""

import abc
import collections
import dataclasses
import enum
import importlib.util
import sys
import typing

import mutirao

T = typing.TypeVar("T")
P = typing.ParamSpec("P") if sys.version_info >= (3, 10) else None
Meters = typing.NewType("Meters", float)


class Color(enum.Enum):
    RED = 1
    CRIMSON = 1
    BLUE = 2

    def describe(self):
        return self.name.lower()


class Planet(enum.Enum):
    EARTH = (5.97, 6.37)

    def __init__(self, mass, radius):
        self.density = mass / radius**3


class Label(str, enum.Enum):
    CAT = "cat"


class Access(enum.IntFlag):
    READ = 1
    WRITE = 2
    ALL = 3
    NONE = 0


class Point(typing.NamedTuple):
    x: int
    color: Color = Color.BLUE

    def double(self):
        return 2 * self.x


class Norm(collections.namedtuple("Norm", "x y", defaults=[4])):
    __slots__ = ()


class Row(typing.TypedDict):
    name: str


class WideRow(Row, total=False):
    point: Point


@dataclasses.dataclass(frozen=True)
class Options:
    rate: float
    points: list[Point] = dataclasses.field(default_factory=list)
    limit: typing.Optional[int] = None  # noqa: UP045
    count: typing.ClassVar[int] = 3


class Shape(abc.ABC):
    @abc.abstractmethod
    def area(self) -> float: ...


class Box(Shape, typing.Generic[T]):
    content: T
    size: Meters

    def area(self) -> float:
        return 1.0


@typing.runtime_checkable
class HasArea(typing.Protocol):
    def area(self) -> float: ...


CASES = {
    "enum": lambda: (Color.CRIMSON.describe(), list(Color.__members__), Color(2) is Color.BLUE),
    "enum with __init__": lambda: (Planet.EARTH.density, Planet.EARTH.value),
    "enum of strings": lambda: (Label.CAT == "cat", Label("cat").upper()),
    "flag": lambda: (Access.READ | Access.WRITE, Access(3).name, ~Access.READ, list(Access.__members__)),
    "named tuple": lambda: (Point(1), Point(2).double(), Point(1)._replace(x=3), typing.get_type_hints(Point)),
    "subclass of a named tuple": lambda: (Norm(3), Norm(3)._asdict()),
    "typed dictionary": lambda: (WideRow(name="a"), WideRow.__required_keys__, typing.get_type_hints(WideRow)),
    "dataclass": lambda: (dataclasses.replace(Options(0.1), limit=2), typing.get_type_hints(Options)),
    "fields of a dataclass": lambda: [(field.name, field.type) for field in dataclasses.fields(Options)],
    "asdict": lambda: dataclasses.asdict(Options(0.1, [Point(1)])),
    "generic": lambda: (Box[int]().area(), list(typing.get_type_hints(Box)), typing.get_type_hints(Box.area)),
    "protocol": lambda: (isinstance(Box(), HasArea), isinstance(1, HasArea)),
}

if importlib.util.find_spec("attrs"):
    import attrs

    @attrs.define
    class Sample:
        size: int = attrs.field(validator=attrs.validators.gt(0))
        tags: list[str] = attrs.Factory(list)

    CASES["attrs"] = lambda: (attrs.evolve(Sample(1), size=2), attrs.asdict(Sample(3)), typing.get_type_hints(Sample))

if importlib.util.find_spec("pydantic"):
    import pydantic

    class Run(pydantic.BaseModel):
        color: Color
        seed: int = pydantic.Field(default=1, ge=0)

        @pydantic.field_validator("seed")
        @classmethod
        def doubled(cls, seed: int) -> int:
            return 2 * seed

    CASES["pydantic"] = lambda: (Run(color=2, seed="3"), Run.model_json_schema(), list(typing.get_type_hints(Run)))

NEWER = {
    (3, 10): """
@dataclasses.dataclass(slots=True, kw_only=True)
class Slotted:
    value: int | None = 1

def twice(function: typing.Callable[P, T]) -> typing.Callable[P, T]:
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
        return 2 * function(*args, **kwargs)
    return wrapper

CASES["typed decorator"] = twice(lambda: Meters(2.0))
CASES["slots"] = lambda: (Slotted(value=2), typing.get_type_hints(Slotted))
""",
    (3, 11): """
class Pair(typing.NamedTuple, typing.Generic[T]):
    first: T

class Mode(enum.StrEnum):
    FAST = enum.auto()

CASES["generic named tuple"] = lambda: (Pair[int](1), Mode.FAST, f"{Mode.FAST}")
""",
    (3, 12): """
type Vector = list[float]
type Table[K] = dict[K, Vector]
type Tree = int | list[Tree]

@dataclasses.dataclass
class Stack[V: float]:
    items: Vector
    top: V

def first[V](items: list[V], table: Table[str] = None) -> V:
    return items[0]

CASES["type statement"] = lambda: (Vector.__value__, Table[int], Table.__value__, repr(Tree.__value__))
CASES["type parameters"] = lambda: (Stack[float]([1.0], 2.0), typing.get_type_hints(Stack), first([1]))
""",
    (3, 14): """
if typing.TYPE_CHECKING:
    from decimal import Decimal

@dataclasses.dataclass
class Price:
    amount: Decimal
    next: Price | None = None

def total(price: Price, tax: Decimal = 0) -> Decimal:
    return price.amount + tax

CASES["names for the type checker"] = lambda: (Price(1), total(Price(2)), [it.name for it in dataclasses.fields(Price)])
""",
    (3, 15): """
lazy import fractions
lazy from statistics import mean
MISSING = sentinel("MISSING")

CASES["lazy import"] = lambda: (fractions.Fraction(1, 2), mean([1, 3]))
CASES["sentinel"] = lambda given=MISSING: (given is MISSING, MISSING)
""",
}
for version, code in NEWER.items():
    if sys.version_info >= version:
        exec(code)

with mutirao.Executor(1) as pool:
    # A lazy import must still be lazy when its call is sent, and a second call meets the classes of the first.
    for name, case in [*CASES.items()] * 2:
        try:
            found = pool.submit(case).result()
        except Exception as error:
            found = error
        if found != case():
            print(f"{name}: {found!r}, not {case()!r}")
print("done")
