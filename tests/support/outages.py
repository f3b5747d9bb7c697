"""Begins an outage of a simulated cluster, and waits for its end."""


def lose(sim, for_s, fault="killed", count=2, one_stays_down=False):
    """Take the leader and `count` - 1 followers away."""
    for position, name in enumerate([sim.leader, *sim.followers][:count]):
        down_s = 1e6 if one_stays_down and not position else for_s
        sim.pause(name, down_s) if fault == "paused" else sim.kill(name, fault == "powered off", restart_s=down_s)


async def recovery(sim):
    def serves(name):
        host = sim.cluster.hosts[name]
        return host.program and not host.paused and sim.raft(name).is_in_touch(sim.now - 0.3)

    await sim.until(lambda: any(serves(name) and sim.raft(name).has_committed_in_term for name in sim.cluster.nodes))
