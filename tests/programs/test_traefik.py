"""Traefik reads its routes from ddb, and follows their changes."""

from __future__ import annotations

from collections.abc import Callable

from tests.programs import installed
from tests.programs.running import Program
from tests.support.consul import Front, send
from tests.support.harness import hold_port, wait


def test_routes_come_and_go_with_their_keys(fronts: tuple[Front, Front], start: Callable[..., Program]) -> None:
    watched, written = fronts
    address = f"127.0.0.1:{hold_port(watched, '127.0.0.1')}"

    def add_route(name: str) -> None:
        for key, value in {"rule": f"Path(`/{name}`)", "service": "ping@internal"}.items():
            assert written.send("PUT", f"/v1/kv/traefik/http/routers/{name}/{key}", value).json is True

    def wait_status(name: str, status: int) -> None:
        wait(lambda: send(address, "GET", f"/{name}").status == status, 60, f"/{name} answers {status}")

    add_route("old")
    start(
        "traefik",
        installed.find("traefik"),
        f"--providers.consul.endpoints={watched.address}",
        f"--entrypoints.web.address={address}",
        "--ping.manualrouting=true",  # a service that answers 200, without a route to it
        "--ping.entrypoint=web",
        "--global.checknewversion=false",
        "--global.sendanonymoususage=false",
    )
    wait_status("old", 200)
    assert send(address, "GET", "/new").status == 404

    add_route("new")
    wait_status("new", 200)

    assert written.send("DELETE", "/v1/kv/traefik/http/routers/old/?recurse").json is True
    wait_status("old", 404)
    assert send(address, "GET", "/new").status == 200
