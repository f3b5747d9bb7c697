"""The command line, and the requests that the server refuses."""

import socket
from urllib.parse import urlsplit

import pytest

from course import play
from tests.course.play.playing import post, serving
from tests.course.programs import changed, program
from tests.support.manual import free_ports

REQUEST = {"source": "3.2", "moves": [], "until": 0.1}


@pytest.fixture(scope="module")
def url():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("CODESPACE_NAME", "mine")
        patch.setenv("GITHUB_CODESPACES_PORT_FORWARDING_DOMAIN", "example.org")
        with serving("3.2") as address:
            yield f"{address}run"


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Host": "localhost:9000", "Origin": "http://localhost:9000"}, 200),
        ({"Host": "localhost:PORT", "Origin": "https://localhost:PORT"}, 200),
        ({"Origin": "https://localhost:PORT"}, 200),
        ({"Host": "mine-PORT.example.org", "Origin": "http://localhost:PORT"}, 200),
        ({"Origin": "https://mine-PORT.example.org"}, 200),
        ({"Host": "other-PORT.example.org", "Origin": "https://localhost:PORT"}, 403),
        ({"Origin": "https://other-PORT.example.org", "X-Forwarded-Host": "other-PORT.example.org"}, 403),
        ({"Origin": "https://localhost:1"}, 403),
        ({"Host": "127.0.0.1.example.org"}, 403),
        ({"Origin": "http://example.org"}, 403),
        ({"Origin": "http://127.0.0.1:1"}, 403),
        ({"Origin": "null"}, 403),
        ({"Content-Type": "text/plain"}, 400),
        ({"Content-Length": "-1"}, 400),
    ],
)
def test_requests_with_a_foreign_host_or_origin_or_invalid_headers_are_rejected(url, headers, status):
    headers = {name: value.replace("PORT", str(urlsplit(url).port)) for name, value in headers.items()}
    assert post(url, REQUEST, **headers)["status"] == status


@pytest.mark.slow
def test_a_busy_port_is_reported_and_can_be_reused_right_after_shutdown(capsys):
    port = free_ports()[0]
    for _ in range(2):
        with socket.socket() as tab, serving("--port", port):
            tab.connect(("127.0.0.1", port))
            tab.sendall(b"GET /missing HTTP/1.0\r\nHost: localhost\r\n\r\n")
            assert b" 404 " in tab.makefile("rb").read()  # the server closes first, so its side lingers
            assert play.main(["--port", str(port)]) == 2
            assert f"Can't listen on 127.0.0.1:{port}: Address" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("fields", "said"),
    [
        ({"source": str(program("3.2"))}, "unknown"),
        ({"until": float("nan")}, "`until`"),
        ({"moves": [{"at": 1, "do": "exec"}]}, "no move 'exec'"),
        ({"moves": [{"at": 1, "do": "kill", "node": []}]}, "`node`"),
        ({"moves": [{"at": 1, "do": "heal"}] * 2}, "later than"),
    ],
)
def test_an_invalid_request_gets_a_400_with_the_reason(url, fields, said):
    reply = post(url, REQUEST | fields)
    assert reply["status"] == 400 and said in reply["error"]


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["missing.py"], "There is no file, chapter or puzzle named missing.py."),
        (["2.0"], "The chapters are 2.1, "),
        *((["--port", port], "--port needs a number") for port in ("-1", "65536", "http", "")),
        (["--help"], "figure-8"),
        ([program("3.2"), "--only", "votes_once"], "must be used together"),
        ([program("3.2"), "--check", "raft", "--only", "vote"], "There is no scenario 'vote'"),
    ],
)
def test_invalid_arguments_exit_2_with_an_explanation(capsys, arguments, said):
    assert play.main(list(map(str, arguments))) == 2 and said in capsys.readouterr().out


@pytest.mark.release
@pytest.mark.parametrize(("line", "said"), [("os.pipe()", "os.pipe (line "), ("any(iter(bool, 1))", "waiting: line ")])
def test_a_program_that_cannot_be_simulated_gets_an_error_with_the_line_number(tmp_path, line, said):
    with serving(changed(program("3.2"), [("self.load()", line)], tmp_path)) as url:
        assert said in post(f"{url}run", REQUEST | {"source": "own"})["error"]
        assert post(f"{url}run", REQUEST)["until"] == 0.1
