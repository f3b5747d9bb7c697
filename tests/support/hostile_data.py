"""Hypothesis strategies for keys and values, including awkward ones that tend to break careless code."""

from __future__ import annotations

from hypothesis import strategies as st

from ddb.tools.verify.hostile_values import DEEP, SCALARS, STRINGS

TEXTS = st.sampled_from(STRINGS) | st.text(st.characters(exclude_categories=["Cs"]), max_size=100)
KEYS = st.sampled_from([text for text in STRINGS if text]) | st.text(
    st.characters(exclude_categories=["Cs"]), min_size=1, max_size=20
)
VALUES = st.recursive(
    TEXTS | st.sampled_from(SCALARS) | st.just(DEEP) | st.integers() | st.floats(allow_nan=False, allow_infinity=False),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=3),
    max_leaves=5,
)
