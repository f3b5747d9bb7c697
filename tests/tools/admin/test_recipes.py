"""The ages of changes."""

from types import SimpleNamespace

from ddb.errors import Compacted
from ddb.tools.admin.recipes import ages


def test_many_ages_take_few_requests_and_lost_ones_are_lower_bounds():
    asked = []

    def history(request):
        asked.append(rev := request.get("from", 100))
        return Compacted("Too old.") if rev < 100 else {"changes": [{"at": 1000 * (2800 if rev < 700 else 9995)}]}

    client = SimpleNamespace(
        status=dict, call=lambda _: {"time": 10_000}, _call_many=lambda requests, _: [*map(history, requests)]
    )
    found = ages(client, {f"k{rev}": rev for rev in range(1000, 0, -1)})
    assert [str(found[f"k{rev}"]) for rev in range(1, 1001)] == [">2h"] * 99 + ["2h"] * 600 + ["5s"] * 301
    assert len(asked) < 30
