"""The Health tab and `ddb doctor` explain a real outage, also in a cluster that is being upgraded."""

from __future__ import annotations

import json
import re

import pytest

from ddb.tools.admin import cluster_status, doctor
from tests.support import processes, releases
from tests.support.browser import Browser, needs_chromium
from tests.support.harness import Cluster

pytestmark = [needs_chromium, pytest.mark.slow]

# Gives n1 no leader and an empty record. The others have an outage at midnight, and then twelve elections.
LAST_NIGHT = """
const load = fetch;
window.fetch = async (address, options) => {
  if (!options?.body?.includes('"health"')) return load(address, options);
  const [midnight, now] = [new Date(2030, 0, 2).getTime(), new Date(2030, 0, 2, 9).getTime()];
  const election = { at: now, until: now, kind: "election", text: "<i>n3</i>", details: ["n".repeat(200)] };
  const outage = { at: midnight - 6000, until: midnight + 30000, kind: "outage", text: "No leader", details: [] };
  const has_leader = !options.body.includes('"n1"');
  const entries = has_leader ? [...Array(12).fill(election), outage] : [];
  return Response.json({ ok: true, samples: [], timeline: { now, since: now - 86400000, has_leader, entries } });
};
"""


def texts(node):
    return " ".join(entry["text"] for entry in node.ask(op="health", timeline=True)["timeline"]["entries"])


@pytest.mark.parametrize("release", [None, releases.PREVIOUS])
def test_a_lost_majority_is_explained_afterwards(tmp_path, monkeypatch, release):
    cluster = Cluster(tmp_path)
    n1, n2, n3 = cluster.nodes
    releases.install(release, n1)
    with cluster, Browser(tmp_path) as browser:
        cluster.client().call({"op": "transfer", "to": "n3"})
        cluster.wait(lambda: "n3 was elected" in texts(n3))
        before = json.loads(processes.ddb(n1.address, "doctor", "--json").stdout)
        n1.kill()
        n2.kill()
        cluster.wait(lambda: "n3 has had no leader" in texts(n3))
        n2.start()
        cluster.leader()
        n1.start()
        cluster.wait_ready()

        page = browser.open(f"http://{n2.address}/#health")
        page.wait_text("#timeline", "It includes one outage.", 60)
        assert re.search(r"No leader for \d+ s\s+The leader, n3, lost contact", page.text("#timeline .outage"))
        assert not page.complaints

        after = json.loads(processes.ddb(n1.address, "doctor", "--json").stdout)
        assert "outages" not in before and len(after["outages"]) == 1
        assert "No leader" not in str(after["findings"])
        said = processes.ddb(n1.address, "doctor").stdout
        assert re.search(r"^Past outage at \d{4}-.*: No leader for .* n3 got no response from n1 and n2", said, re.M)
        assert not said.splitlines()[-1].startswith("Past outage")  # scripts take the verdict with `tail -1`
        monkeypatch.setattr(doctor, "RECENT_S", 0.001)
        assert doctor.recent_outages(cluster_status.ask_all([n1.address])) == []
        assert not any("Traceback" in node.log or "ERROR" in node.log for node in cluster.nodes)


def test_an_outage_from_a_previous_day_shows_its_date_and_is_never_collapsed(tmp_path):
    with Cluster(tmp_path) as cluster, Browser(tmp_path) as browser:
        page = browser.open(f"http://{cluster.nodes[0].address}/#health", 390, 844, first=LAST_NIGHT)
        page.wait_text("#timeline", "1 Jan 2030, 09:00:00. It includes one outage.")
        assert re.search("1 Jan 2030 23:59:54 . .*2 Jan 2030, 00:00:30", page.text("#timeline .outage"))
        assert page.text("#timeline li").split()[:2] == ["09:00:00", "<i>n3</i>"]
        assert page.run("document.querySelectorAll('#timeline li').length") == 10
        assert "hidden here" in page.text("#timeline li:nth-child(9)")
        page.click("#timeline button")
        assert page.run("document.querySelectorAll('#timeline li').length") == 13
        assert page.run("document.documentElement.scrollWidth") <= 390
