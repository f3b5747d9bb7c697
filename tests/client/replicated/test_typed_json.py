"""A replicated object holds ordinary Python types, and behaves like a local one."""

import contextlib
import copy
import dataclasses
import enum
import functools
import itertools
import json
import pickle
import random
import subprocess
import sys
import textwrap
import typing
from collections import Counter, OrderedDict, deque
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from decimal import Decimal
from zoneinfo import ZoneInfo, available_timezones

import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

import ddb
from ddb.client.replicated.legacy_arguments import Origin
from ddb.client.replicated.local_copy import Copy, Snapshot
from ddb.client.replicated.sorted_sets import SortedFrozenSet, SortedSet
from ddb.client.replicated.user_class import ReplicatedClass
from tests.support.hostile_data import VALUES
from tests.support.job_board import Board, Job, Place, Price, Priority, Right, Status, outcome_of
from tests.support.processes import REPOSITORY, environment
from tests.support.proving import examples

WORDS = st.sampled_from(["a", "b", "c", "d", 'say "hi"\\', "🦆", "", "$set", "$b64", "$$b64", "typed"])
ZONES = [None, UTC, timezone(timedelta(hours=-3), "at sea"), *map(ZoneInfo, available_timezones() & {"Europe/Oslo"})]
TIMES = st.datetimes(datetime(2000, 1, 1), datetime(2100, 1, 1), timezones=st.sampled_from(ZONES))
SPANS = st.timedeltas(timedelta(days=-9), timedelta(days=9))
PRICES = st.builds(Price, st.decimals(allow_nan=False), st.none() | st.dates())
PLACES = st.builds(Place, st.integers(0, 2))
KEYS = st.recursive(
    st.one_of(
        WORDS, st.integers(), st.none(), st.binary(max_size=2), st.uuids(), st.dates(), TIMES, SPANS, PRICES, PLACES,
        *map(st.sampled_from, (Status, Priority, Right)),
    ),
    lambda inner: st.tuples(inner, inner) | st.frozensets(inner, max_size=3),
    max_leaves=4,
)  # fmt: skip
TYPED = st.recursive(
    KEYS | VALUES,
    lambda inner: st.one_of(
        st.lists(inner, max_size=3), st.tuples(inner), st.sets(KEYS, max_size=3), st.lists(KEYS, max_size=3).map(Counter),
        st.builds(deque, st.lists(inner, max_size=3), st.none() | st.just(5)), st.dictionaries(WORDS, inner, max_size=2),
        st.dictionaries(KEYS, inner, max_size=2), st.dictionaries(KEYS, inner, max_size=2).map(OrderedDict),
    ),
    max_leaves=5,
)  # fmt: skip
BOARD = ReplicatedClass(Board)


def exactly(value):
    """`value` with all its types and orders, except the order of sets."""
    if isinstance(value, set | frozenset):
        return "set" if isinstance(value, set) else "frozenset", sorted(repr(exactly(item)) for item in value)
    if isinstance(value, dict):
        return type(value), [(exactly(key), exactly(item)) for key, item in value.items()]
    if isinstance(value, list | tuple | deque):
        return type(value), getattr(value, "maxlen", None), [exactly(item) for item in value]
    if dataclasses.is_dataclass(value):
        return type(value), [exactly(getattr(value, one.name)) for one in dataclasses.fields(value)]
    return repr(value)


def reloaded(state):
    kind = ReplicatedClass(type(state))
    return kind.decode(kind.encode(state))


@pytest.mark.slow
@examples(400)
@given(TYPED)
def test_a_value_survives_a_call_and_a_snapshot_as_plain_json(value):
    board = Board()
    BOARD.run(board, BOARD.encode_call("swap", [value], {}))
    text = BOARD.encode(board)
    assert json.loads(text) and "job_board" not in text
    assert exactly(BOARD.decode(text).anything) == exactly(value)
    assert BOARD.encode(BOARD.decode(text)) == text


# --- a local object and a replicated one


class LocalBoard(Board):
    def first_of(self, items):
        """A local set pops any item, and a replicated one its smallest."""
        first = min(items, default=None)
        items.remove(first)
        return first


def call(method, *args, **kwargs):
    return st.tuples(st.just(method), st.tuples(*args), st.fixed_dictionaries(kwargs))


NUMBERS = st.sampled_from([1, 10**30])
CALLS = st.one_of(
    call("add", NUMBERS, st.uuids(), TIMES, st.sampled_from(Priority), price=st.none() | PRICES),
    call("mark", NUMBERS, st.sampled_from(Status)),
    call("delay", NUMBERS, SPANS),
    call("tag", NUMBERS, WORDS, WORDS, WORDS),
    call("untag", NUMBERS),
    call("offer", st.frozensets(WORDS)),
    call("claim", st.sets(WORDS, max_size=2)),
    call("allow", PLACES, right=st.sampled_from(Right)),
    call("swap", TYPED),
    call("forget"),
)


@pytest.fixture(scope="module")
def programs(alone):
    """Three processes with different orders of sets. Each is a function that makes a call there."""

    def ask(process, *message):
        pickle.dump(message, process.stdin)
        process.stdin.flush()
        return pickle.load(process.stdout)

    command = [sys.executable, "-m", "tests.support.job_board", alone.addresses]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "cwd": REPOSITORY}
    with contextlib.ExitStack() as stack:
        started = [subprocess.Popen(command, env=environment(PYTHONHASHSEED=seed), **pipes) for seed in "123"]
        yield [functools.partial(ask, stack.enter_context(process)) for process in started]


NAMES = map(str, itertools.count())


@pytest.mark.release
@examples(32)
@given(st.lists(st.tuples(st.integers(0, 2), CALLS), min_size=25, max_size=40))
def test_random_calls_from_three_processes_behave_like_calls_on_a_local_object(programs, calls):
    name, local = next(NAMES), LocalBoard()
    for who, (method, args, kwargs) in calls:
        outcome = programs[who](name, method, args, kwargs)
        if method != "forget":
            assert exactly(outcome) == exactly(outcome_of(getattr(local, method), *copy.deepcopy(args), **kwargs))
    for program in programs:
        assert exactly(vars(program(name, "read", (), {}))) == exactly(vars(local))


def test_set_pop_order_is_the_same_across_processes_with_different_hash_seeds(programs):
    jobs = [f"job {number:02}" for number in range(18)]
    programs[0]("claims", "offer", (frozenset(jobs),), {})
    assert [programs[number % 3]("claims", "claim", (set(),), {}) for number in range(18)] == jobs


# --- sets


def applied(cls, *calls):
    """The copy of a `cls` after `calls`, and their results."""
    kind = ReplicatedClass(cls)
    one = Copy(kind, Snapshot(0, kind.initial_text()))
    outcomes = [one.apply(kind.encode_call(name, args, {})) for name, *args in calls]
    assert not any(outcome.error for outcome in outcomes), outcomes
    return one, [outcome.result for outcome in outcomes]


@pytest.mark.slow
@given(st.sets(KEYS, max_size=8), st.randoms())
def test_the_order_of_a_set_depends_only_on_its_items(items, rng):
    shuffled = SortedSet([*range(100), *rng.sample([*items], len(items))])
    shuffled &= items
    order = list(SortedFrozenSet(items))
    assert list(shuffled) == order == [shuffled.pop() for _ in items]


def test_a_sorted_set_stays_sorted_within_a_command_and_is_an_ordinary_set_outside():
    numbers = SortedSet([8, 1, 64])
    made = [numbers | {0}, {0, 8} ^ numbers, numbers - {1}, numbers.union([9]), numbers.copy(), copy.copy(numbers)]
    assert all(list(one) == sorted(one) and type(one) is SortedSet for one in made)
    assert type(copy.deepcopy(numbers)) is set and type(copy.deepcopy(SortedFrozenSet())) is frozenset
    assert repr([numbers, SortedSet(), SortedFrozenSet("a")]) == "[{1, 8, 64}, set(), frozenset({'a'})]"


class Group:
    def __init__(self, members):
        self.members = set(members)


class OwnForm:
    def __init__(self):
        self.ready, self.group = set(), Group([])

    def __getstate__(self):
        return [list(self.ready), list(self.group.members)]

    def __setstate__(self, state):
        self.ready, self.group = set(state[0]), Group(state[1])

    @ddb.command
    def fill(self, numbers):
        self.ready, self.group = set(numbers), Group(numbers)

    @ddb.command
    def take(self):
        return self.ready.pop(), self.group.members.pop()


def test_sets_are_sorted_in_a_class_with_custom_getstate_and_setstate():
    one, results = applied(OwnForm, ("fill", [64, 8, 1]), ("take",))
    assert results[1] == (1, 1) and one.digest() == Snapshot(2, "[[8,64],[8,64]]").digest
    loaded = Copy(ReplicatedClass(OwnForm), Snapshot(0, "[[64,8,1],[8,1]]"))
    assert loaded.apply('["take",[],{}]').result == (1, 1)


@pytest.mark.parametrize("annotation", [None, dict, "dict", dict[str, typing.Any], "dict[str, Unknown]", typing.Dict])  # noqa: UP006
def test_deeply_nested_sets_are_sorted_regardless_of_the_annotation(annotation):
    class Index:
        def __init__(self):
            self.by = {}

        @ddb.command
        def fill(self):
            self.by["k"] = [({8, 1},), deque([{frozenset([8, 1]): {frozenset([8, 1])}}])]

    Index.__annotations__ = {"by": annotation} if annotation else {}
    assert "8, 1" not in repr(applied(Index, ("fill",))[0].state.by)


# --- annotations


@dataclass
class Cat:
    name: str = ""


@dataclass
class Dog:
    name: str = ""


@dataclass
class Tree:
    children: list["Tree"] = field(default_factory=list)  # noqa: UP037
    pet: "Cat | None" = None  # noqa: UP037


Pets = list[Cat | Dog]


@pytest.mark.parametrize(
    "annotation",
    [
        Pets, "Pets", "dict[Missing, typing.Optional[Cat]] | Dog", typing.Annotated[list[Cat | Dog], "pets"],
        tuple[typing.NewType("Tom", Cat), list["Dog"]], typing.TypedDict("Home", {"cat": Cat, "dog": Dog}),
        Tree | Dog,
    ],
    ids=range(7),
)  # fmt: skip
def test_storable_classes_are_discovered_from_every_form_of_annotation(annotation):
    class Zoo(OwnForm):
        pets: annotation

        def __getstate__(self):
            return [Cat("Tom"), Dog("Tom")]

        def __setstate__(self, state):
            self.pets = state

    assert reloaded(Zoo()).pets == [Cat("Tom"), Dog("Tom")]


def test_storable_classes_are_discovered_from_generic_bases_in_a_notebook_cell():
    cell = {"__name__": "__main__"}
    source = """
        from __future__ import annotations
        import dataclasses, ddb, enum, typing
        Size, X = enum.Enum("Size", "BIG"), typing.TypeVar("X")
        @dataclasses.dataclass
        class Box:
            size: Size = Size.BIG
        class Stack(typing.Generic[X]):
            @ddb.command
            def push(self, item: X):
                self.top = item
        class Boxes(Stack[Box]):
            @ddb.command
            def clear(self): ...
    """
    exec(textwrap.dedent(source), cell)
    assert reloaded(applied(cell["Boxes"], ("push", cell["Box"]()))[0].state).top == cell["Box"]()


class Zone(tzinfo):
    pass


@dataclass
class Kitten(Cat):
    pass


@pytest.mark.parametrize(
    ("value", "said"),
    [
        (Kitten(), "Kitten, which no annotation names"),
        (datetime(2030, 1, 1, tzinfo=Zone()), "has a time zone of type Zone. Use"),
        (dataclasses.make_dataclass("Job", [])(), "Job, but not the class of that name"),
        ([Job(None, None, None, None)] * 2, r"Board.anything\[1\] is a Job that the state holds twice"),
        (Job(1j, None, None, None), r"Board.anything.id is of type complex"),
    ],
    ids=range(5),
)
def test_a_type_that_can_not_be_kept_is_refused_by_name(value, said):
    with pytest.raises(ddb.BadRequest, match=said):
        BOARD.encode(Board(anything=value))


def test_an_enum_value_that_is_no_member_is_refused():
    made_up = int.__new__(Priority, 9)
    made_up._name_, made_up._value_ = "UNKNOWN", 9
    with pytest.raises(ddb.BadRequest, match="is a Priority that `_missing_` has made up"):
        BOARD.encode_call("swap", [made_up], {})


@pytest.mark.parametrize(
    "stored",
    ['{"$object":["Popen",{"args":"x"}]}', '{"$enum":["Status","LOST"]}', '{"$object":["Job",{}]}', '{"$new":1}'],
)
def test_decoding_rejects_stored_values_that_do_not_match_an_annotated_type(stored):
    with pytest.raises(ddb.WrongVersion, match="The object holds"):
        BOARD.decode(f'["typed", {{"anything":{stored}}}]')


class Colour(enum.StrEnum):
    RED = "red"


@dataclass
class Plain:
    status: Status | None = None

    @ddb.command
    def echo(self, pair: tuple[int, int], anything):
        return pair, anything


def echoed(origin, *values):
    kind = ReplicatedClass(Plain)
    return [kind.run(Plain(), kind.call_encoder("echo", [(1, 2), one], {})(origin)).result for one in values]


def test_a_new_object_gets_arguments_with_their_types(caplog):
    values = (3,), [{"$tuple": (0, 0)}], Counter("aab"), OrderedDict(b=1, a=2), Status.DONE, {(5,)}
    assert exactly(echoed(Origin.V6_0, *values)) == exactly([((1, 2), value) for value in values])
    assert not caplog.messages


def test_a_new_object_refuses_an_argument_whose_type_it_can_not_keep():
    with pytest.raises(ddb.BadRequest, match="anything is of type Colour, which no annotation names"):
        echoed(Origin.V6_0, Colour.RED)


@pytest.mark.parametrize(("origin", "pair"), [(Origin.V5_1, [1, 2]), (Origin.V5_2, (1, 2))])
def test_an_old_object_gets_plain_json_as_before(caplog, origin, pair):
    results = echoed(origin, (3,), (4,), Colour.RED, Status.DONE, {(5,)})
    assert exactly(results) == exactly([(pair, value) for value in ([3], [4], "red", Status.DONE, {(5,)})])
    assert caplog.text.count("gets anything") == caplog.text.count("Plain.echo gets anything as [3], not (3,).") == 1


@pytest.mark.parametrize(("origin", "item"), [(Origin.V6_0, (1,)), (Origin.V5_2, (1,)), (Origin.V5_2, Colour.RED)])
def test_an_argument_may_change_while_its_call_waits_for_the_cluster(origin, item):
    kind, items = ReplicatedClass(Plain), [item]
    encode = kind.call_encoder("echo", [(1, 2), items], {})
    items.clear()
    assert len(kind.run(Plain(), encode(origin)).result[1]) == 1


# --- classes as people write them


def migrated(db, old, new, calls, /, **how):
    for method, *args in calls:
        db.replicated("o", old).call(getattr(old, method), *args)
    return db.replicated("o", new, version=2, migrations=[ddb.Migration(1, **how)]).read()


@pytest.mark.slow
@pytest.mark.parametrize("names_old", [False, True])
@pytest.mark.parametrize(
    ("before", "after"),
    [*itertools.product([{}, {"slots": True, "frozen": True}], [{"slots": True}, {"slots": True, "frozen": True}])],
)
def test_a_field_may_be_added_in_front_of_the_others(client, before, after, names_old):
    def version(fields, options):
        add = ddb.command(lambda self, item: self.items.append(item))
        fields = [*fields, ("items", list, field(default_factory=list)), ("owner", str, "Ada")]
        return dataclasses.make_dataclass("Bag", fields, namespace={"add": add}, **options)

    old, new = version([], before), version([("title", str, "new")], after)
    assert migrated(client, old, new, [("add", 1)], old=old if names_old else None) == new("new", [1], "Ada")


class Doubled:
    """A descriptor that keeps its value under its own name."""

    def __get__(self, owner, cls):
        return self if owner is None else vars(owner)["doubled"]

    def __set__(self, owner, value):
        vars(owner)["doubled"] = 2 * value


class Base:
    __slots__ = ("__secret", "spare")

    def __init__(self):
        self.__secret = Decimal(0)
        self.spare = 1

    @property
    def secret(self):
        return self.__secret

    @ddb.command
    def add(self, amount):
        self.__secret += amount
        del self.spare


class Odd(Base):
    doubled = Doubled()

    def __init__(self):
        super().__init__()
        self.doubled = 1
        vars(self).update({"self": 1, "items": 2, "$b64": 3, "größe": 4, "_": 5, "cls": 6})

    @functools.cached_property
    def cached(self):
        return self.secret


def test_slots_properties_and_any_names_survive_a_migration(client):
    one = client.replicated("o", Odd)
    assert one.read(lambda state: state.cached) == 0
    one.call(Odd.add, Decimal("1.50"))
    assert one.read(lambda state: state.cached) == Decimal("1.50")
    for state in (reloaded(one.read()), migrated(client, Odd, Odd, [])):
        assert (repr(state.secret), vars(state), hasattr(state, "spare")) == ("Decimal('1.50')", vars(Odd()), False)


def test_nested_classes_may_be_renamed_and_get_new_fields(client):
    def version(job, status):
        def add(self, name):
            self.jobs.append(job(name, status.NEW))

        fields = [("jobs", list[job], field(default_factory=list))]
        return dataclasses.make_dataclass("Jobs", fields, namespace={"add": ddb.command(add)})

    def job(name, status, *more):
        return dataclasses.make_dataclass(name, [("name", str), ("status", status), *more]), status

    first = version(*job("Job", Status))
    client.replicated("o", first).call(first.add, "a")
    client.replicated("o", first).reset(client.replicated("o", first).read())
    old = version(*job("JobV1", enum.Enum("StatusV1", ["NEW", "DONE"])))
    new_job, _ = job("Job", Status, ("tags", set[str], field(default_factory=set)))
    with pytest.raises(ddb.WrongVersion, match="a Job with the fields name, status, and not name, status, owner"):
        migrated(client, first, version(*job("Job", Status, ("owner", str))), [])
    assert migrated(client, first, version(new_job, Status), [], old=old).jobs == [new_job("a", Status.NEW, set())]


def test_a_random_generator_with_a_seed_may_be_part_of_the_state():
    @dataclass
    class Dice:
        rng: random.Random = field(default_factory=lambda: random.Random(1))

        @ddb.command
        def roll(self):
            return self.rng.random()

    kind, local = ReplicatedClass(Dice), Dice()
    assert kind.decode(kind.try_out(local, "roll", '["roll",[],{}]')).roll() == [local.roll(), local.roll()][1]


class Item(pydantic.BaseModel):
    due: datetime
    status: Status = Status.NEW


class Cart(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(validate_assignment=True)
    items: dict[int, Item] = {}
    tags: set[int] = set()

    @ddb.command
    def add(self, number: int, item: Item) -> int:
        self.items[number] = item
        self.tags = {8, 1, number}
        return len(self.items)

    @ddb.command
    def take(self) -> int:
        return self.tags.pop()


def test_a_pydantic_model_works_also_through_a_migration(client):
    class Titled(Cart):
        title: str = "new"

    item = Item(due=datetime(2030, 1, 1, tzinfo=UTC))
    assert client.replicated("o", Cart).call(Cart.add, 64, item) == 1
    state = migrated(client, Cart, Titled, [("take",)])
    assert state.model_dump() == {"items": {64: item.model_dump()}, "tags": {8, 64}, "title": "new"}


@pytest.mark.slow
@pytest.mark.parametrize("zone", ["Z", "+02:00", "-03:30"])
def test_a_time_that_pydantic_has_parsed_keeps_its_offset_and_the_name_of_its_zone(client, zone):
    item = Item(due=f"2030-01-31T12:00:00{zone}")
    client.replicated("o", Cart).call(Cart.add, 1, item)
    for cart in (client.replicated("o", Cart).read(), reloaded(Cart(items={1: item}))):
        assert cart.items[1].model_dump_json() == item.model_dump_json()
        assert cart.items[1].due.tzname() == item.due.tzname()
    kind, cart = ReplicatedClass(Cart), Cart(items={1: item})
    assert kind.encode(reloaded(cart)) == kind.encode(cart)
