"""The classes, states and calls that can be replicated. No cluster is needed."""

import enum
import sys
from collections import defaultdict
from dataclasses import dataclass, field

import pytest
from hypothesis import given
from hypothesis import strategies as st

import ddb
from ddb.client.replicated.local_copy import Copy, Snapshot
from ddb.client.replicated.user_class import TEXT_BYTES_MAX, ReplicatedClass
from tests.support.hostile_data import VALUES


@dataclass
class Box:
    value: object = None

    @ddb.command
    def set(self, value):
        self.value = value

    def clear(self):
        self.value = None


BOX = ReplicatedClass(Box)


class Colour(enum.StrEnum):
    RED = "red"


@given(VALUES | st.binary() | st.sampled_from([{"$b64": "AA=="}, "\ud800"]))
def test_a_value_survives_a_call_and_a_snapshot(value):
    box = Box()
    assert BOX.run(box, BOX.encode_call("set", (), {"value": value})) == (None, None)
    assert repr(BOX.decode(BOX.encode(box))) == repr(Box(value))


@pytest.mark.parametrize(
    ("value", "said"),
    [
        (1j, "Box.value is of type complex, which can't be stored. Use"),
        ({'a"': [0, (1, bytearray())]}, """Box.value['a"'][1][1] is of type bytearray"""),
        (defaultdict(int), "is of type defaultdict, to which even a read adds keys"),
        ([Colour.RED], "Box.value[0] is of type Colour, which no annotation names"),
        ([Box()], "is of type Box, which no annotation names"),
        ({1j: "a"}, "Box.value[1j], the key, is of type complex"),
        ([[]] * 2, "Box.value[1] is a list that the state holds twice"),
        (float("nan"), "not JSON"),
        (10**5000, "not JSON"),
    ],
    ids=range(9),
)
def test_a_state_that_would_not_survive_a_snapshot_round_trip_is_rejected(value, said):
    with pytest.raises(ddb.BadRequest) as caught:
        BOX.encode(Box(value))
    assert said in str(caught.value)


def test_a_state_or_a_call_over_the_limit_is_refused():
    with pytest.raises(ddb.TooLarge, match="The state of Box takes"):
        BOX.encode(Box("x" * TEXT_BYTES_MAX))
    with pytest.raises(ddb.TooLarge, match=r"The call of Box\.set takes"):
        BOX.encode_call("set", ["x" * TEXT_BYTES_MAX], {})


@pytest.mark.parametrize(
    ("args", "said"),
    [([], "missing a required argument"), ([1, 2], "too many"), ([[1j]], r"Box.set, value\[0\] is of type complex")],
)
def test_wrong_arguments_are_refused(args, said):
    with pytest.raises(ddb.BadRequest, match=said):
        BOX.encode_call("set", args, {})


def test_only_marked_methods_of_the_class_or_its_bases_are_commands():
    class Crate(Box):
        @ddb.command
        def set(self, value):
            self.value = [value]

    class Other:
        @ddb.command
        def set(self, value): ...

    crate = ReplicatedClass(Crate)
    assert crate.name_of(Box.set) == crate.name_of(Crate.set) == "set"
    for wrong in (Box.clear, Other.set, Box().set, "set", None):
        with pytest.raises(ddb.BadRequest, match=r"is not a command of the class\. Pass one of Box\.set"):
            BOX.name_of(wrong)


def test_a_command_recurses_as_deeply_as_a_plain_method():
    class Chain:
        @ddb.command
        def walk(self, depth):
            return depth and 1 + self.walk(depth - 1)

    depth = sys.getrecursionlimit() * 2 // 3
    assert ReplicatedClass(Chain).run(Chain(), f'["walk",[{depth}],{{}}]') == (depth, None)


def test_the_command_decorator_accepts_only_plain_methods():
    async def waits(self): ...

    def yields(self):
        yield

    for wrong in (waits, yields, staticmethod(len), Box):
        with pytest.raises(ddb.BadRequest, match="plain method"):
            ddb.command(wrong)


def test_a_class_whose_state_would_not_be_replicated_is_refused():
    class Shared(Box):
        taken = {}  # noqa: RUF012

    class Needy(Box):
        def __init__(self, size): ...

    class Table(dict, Box): ...

    for cls, said in [
        (Shared, "Shared.taken belongs to the class"),
        (Needy, "must work without arguments"),
        (Table, "must keep its state in attributes"),
        (object, "has no commands"),
        (Box(), "not an object of type Box"),
    ]:
        with pytest.raises(ddb.BadRequest, match=said):
            ReplicatedClass(cls)


@pytest.mark.parametrize("options", [{"slots": True}, {"frozen": True}, {"slots": True, "frozen": True}])
def test_dataclasses_with_slots_or_frozen_fields_work(options):
    @dataclass(**options)
    class Bag:
        LIMITS = [1, 2]  # noqa: RUF012
        items: list = field(default_factory=list)

        @ddb.command
        def add(self, item):
            self.items.append(item)

    kind = ReplicatedClass(Bag)
    assert kind.decode(kind.encode(Bag(["a"]))) == Bag(["a"])


def test_a_class_may_choose_its_stored_form():
    class Tags:
        def __init__(self):
            self.tags = set()

        def __getstate__(self):
            return sorted(self.tags)

        def __setstate__(self, state):
            self.tags = set(state)

        @ddb.command
        def add(self, tag):
            self.tags.add(tag)

    kind = ReplicatedClass(Tags)
    tags = Tags()
    kind.try_out(tags, "add", kind.encode_call("add", ["b"], {}))
    assert tags.tags == set(), "a trial changes only copies"
    tags.tags = {"b", "a"}
    assert kind.encode(tags) == '["a","b"]'
    assert kind.decode('["a","b"]').tags == {"a", "b"}


def test_the_error_for_a_redefined_class_suggests_calling_replicated_again():
    def cell():
        class Seats(Box):
            @ddb.command
            def book(self): ...

        return Seats

    kind, again = ReplicatedClass(cell()), cell()
    for use in (lambda: kind.name_of(again.book), lambda: kind.encode(again())):
        with pytest.raises(ddb.BadRequest, match=r"cell runs again, call `db\.replicated` again"):
            use()


@pytest.mark.parametrize(
    ("state_bytes", "call_bytes", "first"), [(0, 0, 200), (300_000, 0, 600), (2_000_000, 0, 2000), (0, 400_000, 3)]
)
def test_checkpoint_positions_stay_the_same_across_releases(state_bytes, call_bytes, first):
    copy = Copy(BOX, Snapshot(7, BOX.encode(Box("x" * state_bytes))))
    call = BOX.encode_call("set", ["y" * call_bytes], {})
    for _ in range(first):
        copy.apply(call)
    assert list(copy.digests) == [7, 7 + first]
    assert copy.snapshot.text == '{"value":"' + "y" * call_bytes + '"}'
