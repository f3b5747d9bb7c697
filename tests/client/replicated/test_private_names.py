"""A class with private attributes can be renamed for a migration."""

import pytest

import ddb
from tests.support.missing_packages import needs
from tests.support.proving import few

pytestmark = needs("pydantic")

SOURCE = """
import dataclasses, ddb, pydantic

class Note{suffix}(pydantic.BaseModel):
    __text: str = ""

    def extend(self, text):
        self.__text += text
        return self.__text

@dataclasses.dataclass
class Meter{suffix}:
    __sum: int = 0

    def __post_init__(self):
        self.__calls = 0

    def count(self, amount):
        self.__sum += amount
        self.__calls += 1
        return self.__sum, self.__calls

class Base{suffix}:
    def __init__(self):
        self.__total = 0

    def subtract(self, amount):
        self.__total -= amount
        return self.__total

class Counter{suffix}(Base{suffix}):
    meter: Meter{suffix}
    note: Note{suffix}
    {form}

    def __init__(self):
        super().__init__()
        self.__total, self.meter, self.note, self.data = 0, Meter{suffix}(), Note{suffix}(), dict(_x__total=1)

    @ddb.command
    def add(self, amount):
        if not self.__total:
            self.__first = amount
        self.__total += amount
        return self.__total, self.__first, self.subtract(amount), self.meter.count(amount), self.note.extend('"🦆')
"""
FORMS = {
    "plain": "",
    "slots": "__slots__ = ('__total', '__first')",
    "own": "__getstate__ = lambda self: (1, vars(self)); __setstate__ = lambda self, state: vars(self).update(state[1])",
}


def counter(suffix, form):
    names = {"__name__": "app"}
    exec(SOURCE.format(suffix=suffix, form=FORMS[form]), names)
    return names[f"Counter{suffix}"]


@pytest.mark.parametrize("form", few(FORMS))
@pytest.mark.parametrize("how", ["old class", "convert", "new name"])
def test_private_attributes_keep_their_values_from_the_snapshot_and_the_log(client, form, how):
    first, renamed = counter("", form), counter("V1", form)
    one = client.replicated("o", first)
    one.call(first.add, 1)
    one.reset(one.read())
    one.call(first.add, 20)
    new, migration = {
        "old class": (first, ddb.Migration(1, renamed)),
        "convert": (renamed, ddb.Migration(1, renamed, lambda old: old)),
        "new name": (renamed, ddb.Migration(1)),
    }[how]
    two = client.replicated("o", new, version=2, migrations=[migration])
    assert two.call(new.add, 300) == (321, 1, -321, (321, 3), '"🦆' * 3)
    assert two.read().data == {"_x__total": 1}
