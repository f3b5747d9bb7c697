"""Which versions stay when there is too little space for all."""

import base64
import random
import uuid

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ddb.storage.fair_shares import fitting

FLOODS = {
    "numbered": lambda rng, n: f"user/{n}",
    "in the same folder": lambda rng, n: f"app/v2/cache/{rng.getrandbits(64):x}",
    "a folder each": lambda rng, n: f"app/{n}/name",
    "uuids without a folder": lambda rng, n: str(uuid.UUID(int=rng.getrandbits(128))),
    "base64 without a folder": lambda rng, n: base64.urlsafe_b64encode(rng.randbytes(12)).decode(),
    "uuids as folders": lambda rng, n: f"{uuid.UUID(int=rng.getrandbits(128))}/state",
    "uuids beside the settings": lambda rng, n: f"app/v2/{uuid.UUID(int=rng.getrandbits(128))}",
    "addresses": lambda rng, n: f"{rng.getrandbits(24):x}{n}@example.com",
    "urls": lambda rng, n: "pages/" + "".join(rng.choices("abcdefghijk/", k=rng.randrange(80))),
    "words": lambda rng, n: "user:" + "".join(rng.choices("abcdefghijklmnopqrstuvwxyz", k=8)),
}
FLAGS = [f"{folder}config/flags/f{n:03}" for folder in ("", "app/v2/") for n in range(150)]
SETTINGS = ["city", "config/python", 'é"\\🦉', *FLAGS]


def kept(versions, bytes_max, drops_crowds=False):
    """`versions` are pairs of a key and a size, oldest first. Returns the numbers of those that stay."""
    return fitting([key for key, _ in versions], [size for _, size in versions], bytes_max, drops_crowds=drops_crowds)


@pytest.mark.parametrize("drops_crowds", [False, True])
@pytest.mark.parametrize("flood", FLOODS)
def test_a_flood_does_not_displace_older_settings(flood, drops_crowds):
    rng = random.Random(1)
    keys = [*SETTINGS * 2, *(FLOODS[flood](rng, n) for n in range(25_000))]
    stay = kept([(key, 600) for key in keys], 8 << 20, drops_crowds)
    assert stay[: 2 * len(SETTINGS)] == [*range(2 * len(SETTINGS))]
    assert drops_crowds or len(stay) * 600 > 0.9 * (8 << 20)


def test_a_crowd_keeps_nothing_but_a_single_key_keeps_its_newest():
    assert kept([(f"k{n:04}", 10) for n in range(10_000)], 50_000, drops_crowds=True) == []
    assert kept([("k", 10)] * 9, 35, drops_crowds=True) == [6, 7, 8]


def test_values_that_exceed_every_share_still_fill_the_space():
    assert len(kept([(f"big/{n:02}", 400) for n in range(100)], 24_000)) == 60


def test_keys_may_branch_more_often_than_python_can_recurse():
    assert kept([("a/" * length, 1) for length in range(1, 1500)], 1490)


@given(st.lists(st.tuples(st.text("ab/\0🦉", max_size=4), st.integers(1, 50))), st.integers(0, 500), st.booleans())
def test_the_result_fits_and_each_key_loses_its_oldest_first(versions, bytes_max, drops_crowds):
    stay = kept(versions, bytes_max, drops_crowds)
    assert sum(versions[number][1] for number in stay) <= bytes_max
    assert len(stay) == len(versions) or sum(size for _, size in versions) > bytes_max
    for number in stay:
        assert all(later in stay for later in range(number, len(versions)) if versions[later][0] == versions[number][0])
