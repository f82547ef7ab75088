"""Main-module definitions whose behaviour in a call is compared with a process pool.

Each function named ``check_*`` is one case. Its result or exception is printed.
"""

import sys

_HEADER = """
import abc, collections, dataclasses, enum, functools, inspect, typing
from typing import *
if TYPE_CHECKING:
    from pandas import DataFrame
def hints(value): return str(get_type_hints(value, include_extras=True))
"""

_FOOTER = """
if __name__ == "__main__":
    with Executor(1, multiprocessing.get_context("fork")) as executor:
        for name, check in list(globals().items()) * 2:
            if name.startswith("check_"):
                future = executor.submit(check)
                print(name, repr(future.exception() or future.result()))
"""

STANDARD = {
    (3, 11): """
T = TypeVar("T", bound=int)
P = ParamSpec("P")
Ts = TypeVarTuple("Ts")
UserId = NewType("UserId", int)
LIMIT: int = 3

class Row(TypedDict):
    a: int
    b: NotRequired[Annotated[str, "unit"]]
class Partial(Row, total=False):
    c: Required[float]
    d: "list[OnlyQuoted]"
class OnlyQuoted: pass
class Page(TypedDict, Generic[T]):
    items: list[T]
Functional = TypedDict("Functional", {"a-b": int}, total=False)
def keys(cls): return hints(cls), sorted(cls.__required_keys__), cls.__total__, is_typeddict(cls)
def check_typed_dict(): return keys(Row)
def check_inherited_typed_dict(): return keys(Partial)
def check_generic_typed_dict(): return keys(Page), str(Page[int])
def check_functional_typed_dict(): return keys(Functional)
def check_typed_dict_subclassed_in_call():
    class Wider(Row):
        z: int
    return keys(Wider)

class Point(NamedTuple):
    x: int
    y: float = 2.0
    def total(self) -> float: return self.x + self.y
class Pair(NamedTuple, Generic[T]):
    first: T
Untyped = collections.namedtuple("Untyped", "a b", defaults=[1])
def check_named_tuple(): return Point(1)._replace(y=3), Point(1).total(), hints(Point), Point._field_defaults
def check_other_named_tuples(): return Pair[int](1), hints(Pair), Untyped(0)._asdict()

@dataclasses.dataclass(frozen=True, slots=True, order=True)
class Config:
    rate: float
    seed: dataclasses.InitVar[int] = 0
    count: ClassVar[int] = 1
    _: dataclasses.KW_ONLY
    tags: list[str] = dataclasses.field(default_factory=list)
@dataclasses.dataclass
class Tree:
    size: int
    children: list["Tree"] = dataclasses.field(default_factory=list)
    leaf: Optional["Leaf"] = None
class Leaf: pass
def check_dataclass(): return dataclasses.replace(Config(1), rate=2), str(inspect.signature(Config))
def check_recursive_dataclass(): return dataclasses.asdict(Tree(1, [Tree(2)])), hints(Tree)
def check_required_fields(): return [field.default is dataclasses.MISSING for field in dataclasses.fields(Tree)]
def check_dataclass_subclassed_in_call():
    return repr(dataclasses.make_dataclass("Oak", [("age", int, 0)], bases=(Tree,))(1))

class Plain:
    size: int
    name: Final[str] = "x"
    class Inner:
        depth: Literal[1, 2]
    @property
    def area(self) -> int: return 1
    @functools.cached_property
    def volume(self) -> int: return 2
    @classmethod
    def create(cls, size: int) -> Self: return cls()
class Unannotated(Plain): pass
def check_class(): return hints(Plain), hints(Plain.Inner), hints(Plain.create), hints(Plain.area.fget)
def check_subclass(): return Unannotated.__annotations__, hints(Unannotated), Unannotated().volume

class Color(enum.StrEnum):
    label: str
    RED = enum.auto()
class Mode(enum.IntFlag):
    READ = 1
    WRITE = 2
def check_enums(): return Color("red"), Mode(3), hints(Color)

class Failure(Exception):
    code: int = 3
def check_exception(): return Failure(1), hints(Failure)

class Box(Generic[T]):
    item: T
class IntBox(Box[int]): pass
class Shaped(Generic[*Ts]): pass
def check_generics(): return hints(Box), str(IntBox.__orig_bases__), Box.__parameters__ == (T,), T.__bound__
def check_variadic(): return str(Shaped[int, str])
def lookup(user: UserId) -> None: pass
def check_new_type(): return UserId(1), UserId.__supertype__, get_type_hints(lookup)["user"] is UserId, UserId

@runtime_checkable
class Named(Protocol):
    name: str
def check_protocol(): return isinstance(Plain(), Named), isinstance(1, Named), hints(Named)

class Traced:
    def __init__(self, function): functools.update_wrapper(self, function)
    def __call__(self, *args): return self.__wrapped__(*args)
class Shape(abc.ABC):
    sides: int
    @abc.abstractmethod
    def area(self) -> float: ...
    @Traced
    def double(x: int) -> int: return 2 * x
def check_abstract_class(): return try_call(Shape), hints(Shape), Shape.double(2)

@functools.singledispatch
def describe(value: object): return "object"
@describe.register
def _(value: int | float): return "number"
class Formatter:
    @functools.singledispatchmethod
    def format(self, value): return "object"
    @format.register
    def _(self, value: int): return "int"
def check_singledispatch(): return describe(1), describe("")
def check_singledispatchmethod(): return Formatter().format(1), Formatter().format("")

def logged(function: Callable[P, T]) -> Callable[P, T]:
    @functools.wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> T: return function(*args, **kwargs)
    return wrapper
@logged
def scale(x: int, *, by: float = 2) -> float: return x * by
@functools.cache
def square(x: int) -> int: return x * x
def check_wraps(): return scale(1), hints(scale), str(inspect.signature(scale))
def check_wraps_in_call(): return hints(logged(scale))
def check_cache(): return square(3), hints(square)

def quoted(frame: "DataFrame", rows: Optional["DataFrame"] = None): return frame
def check_quoted_missing_name(): return quoted(1), try_call(hints, quoted)
""",
    (3, 12): """
type Vector = list[float]
type Table[K: str, V] = dict[V, K]
type Same[V] = V
type Handler[*Args, **Params] = Callable[Params, tuple[*Args]]
type Json = int | list[Json]
type Frames = list[DataFrame]
type Expression = int | Sum
@dataclasses.dataclass
class Sum:
    left: Expression
def norm(vector: Vector, frames: Frames = ()): return sum(vector)
def check_alias(): return norm([1]), hints(norm), Vector.__value__, Vector, try_call(lambda: Frames.__value__)
def check_generic_alias():
    key, value = Table.__type_params__
    return str(Table[str, int]), Table.__value__ == dict[value, key], key.__bound__
def check_other_aliases(): return str(Handler.__value__), Same.__value__ is Same.__type_params__[0]
def check_recursive_alias(): return Json.__value__ == int | list[Json], str(Expression.__value__), hints(Sum)

class Stack[Item: (int, str)]:
    type Items = list[Item]
    top: Item
    def push(self, item: Item) -> Items: return [item]
def apply[Result, *Args, **Params](function: Callable[Params, Result], *args: *Args) -> Result:
    return function(*args)
def check_generic_class(): return Stack[int]().push(1), Stack.__type_params__[0].__constraints__
def check_generic_function(): return apply(abs, -1), str(apply.__type_params__), str(apply.__annotations__)
def first[Frame: DataFrame](frames: list[Frame]) -> Frame: return frames[0]
def check_missing_bound(): return first([1])
""",
    (3, 13): """
class Frozen(TypedDict):
    key: ReadOnly[int]
class Cache[Key, Value = str]: pass
def check_read_only(): return keys(Frozen), Frozen.__readonly_keys__
def check_type_parameter_default(): return str(Cache[int])
""",
    (3, 14): """
from annotationlib import Format, get_annotations
def strings(value): return get_annotations(value, format=Format.STRING)
def check_missing_name(frame: DataFrame = None) -> DataFrame | None: return frame
def check_invalid_annotations(a: typing.missing = 1, b: "Leaf" | None = 2): return a + b
@logged
def head(frame: DataFrame, rows: list[DataFrame], count: int) -> DataFrame[int]: return count
def check_wrapped_missing_name(): return head(0, [], 1), try_call(hints, head), strings(head)["frame"]
@dataclasses.dataclass
class Report:
    frame: DataFrame
    parent: Report | None = None
    def merge(self, other: DataFrame) -> Report: return self
class Sheet(TypedDict):
    frame: NotRequired[DataFrame]
class Cell(NamedTuple):
    frame: DataFrame
def check_missing_name_in_classes(): return Report(1).merge(2), list(strings(Sheet)), Cell(1), strings(Cell)
@dataclasses.dataclass
class Early:
    late: Late
class Late:
    early: Early
def check_later_definition(): return hints(Early), hints(Late), Early(1)
def create_counter():
    def count(frame: DataFrame) -> int: return 1
    return count
counter = create_counter()
def check_closure(): return counter(0)
""",
}
"""Cases by the Python version that they require."""

THIRD_PARTY = {
    (3, 11): """
import attrs, pydantic, typing_extensions
class Row(typing_extensions.TypedDict):
    a: int
def check_type_adapter(): return pydantic.TypeAdapter(Row).validate_python({"a": "5"})
class User(pydantic.BaseModel):
    age: Annotated[int, pydantic.Field(gt=0)]
    friends: list["User"] = []
    @pydantic.field_validator("age")
    @classmethod
    def double(cls, age: int) -> int: return 2 * age
def check_model(): return User(age="1", friends=[{"age": 2}]), try_call(User, age=0), User.model_json_schema()
def check_model_subclassed_in_call():
    return pydantic.create_model("Admin", __base__=User, level=(int, 1))(age=1).model_dump()
@dataclasses.dataclass
class Point:
    x: int
def check_dataclass_adapter():
    adapter = pydantic.TypeAdapter(Point)
    return adapter.validate_python({"x": "1"}), try_call(adapter.validate_python, {})
def increment(x: int): return x + 1
def check_validate_call(): return pydantic.validate_call(increment)("1")
Ids = typing_extensions.TypeAliasType("Ids", list[int])
def check_backported_alias(): return pydantic.TypeAdapter(Ids).validate_python(["1"])
@attrs.define
class Job:
    size: int = attrs.field(converter=int)
    tags: list[str] = attrs.Factory(list)
def check_attrs(): return attrs.evolve(Job("1"), size="2"), attrs.asdict(Job(1)), hints(Job)
""",
    (3, 12): """
class Record(TypedDict):
    a: int
type Nested[T] = T | list[Nested[T]]
def check_standard_typed_dict(): return pydantic.TypeAdapter(Record).validate_python({"a": "5"})
def check_alias(): return pydantic.TypeAdapter(Nested[int]).validate_python(["1", ["2"]])
""",
    (3, 14): """
@attrs.define
class Report:
    frame: DataFrame
def check_attrs_missing_name(): return Report(1)
""",
}


def build_program(cases: dict[tuple[int, int], str]) -> str:
    """Return a program that runs the cases for this Python version twice, since interpreters keep definitions."""
    supported = [source for version, source in cases.items() if sys.version_info >= version]
    return "".join([_HEADER, *supported, _FOOTER])
