"""Builds a miniature repository, to test the navigation and the ways in which a build must fail."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from docsite.libraries import LIBRARIES
from docsite.links import Page
from tests.support.processes import REPOSITORY

TABLE = "\n\n| a | b |\n|---|---|\n"
FILES = {
    "README.md": "# Home\n\n[a](docs/a.md#version-31) [b](docs/a.md#ttl_s-1) [c](code) [d](code/x.py#L2) [e](docs/)",
    "code/x.py": "\nprint('<b>')\n",
    "code/deep/a b.bin": "\udcff",
    "code/.hidden": "",
    "docs/README.md": f"# Manual\n\n[a](a.md)\n\n## Use: it{TABLE}| [s](a.md#ttl_s) | |\n| [z](z.md) | [a](a.md) |\n| [c](course/README.md) | [z](z.md) |",
    "docs/a.md": "# A\n\n## Version 3.1\n\n## `ttl_s`\n\n## `ttl_s`\n\n% of {x}`y` --flag",
    "docs/z.md": "# Z",
    "docs/course/README.md": f"# Course\n\n[p](play.md) [b](beyond.md){TABLE}| [1](one.md) | [p](play.md) |\n| [2](a.md) | |\n\n[b](beyond.md)",
    **{f"docs/course/{name}.md": f"# {name}" for name in ("one", "a", "beyond", "play", "extra")},
}


def build(root: Path) -> subprocess.CompletedProcess[str]:
    """Neither npm nor Chromium is on the PATH."""
    env = {"PYTHONPATH": str(REPOSITORY), "PATH": str(root / "bin")}
    return subprocess.run([sys.executable, "-m", "docsite"], cwd=root, env=env, capture_output=True, text=True)


def failure(root: Path) -> str:
    result = build(root)
    assert (result.returncode, result.stdout) == (1, "")
    assert "Traceback" not in result.stderr
    return result.stderr


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("a checkout")
    cached = {f"build/{name}-{version}/{Path(script).name}": "" for name, (version, script, _) in LIBRARIES.items()}
    for name, text in (FILES | cached).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text, errors="surrogateescape")
    result = build(root)
    assert result.returncode == 0, result.stderr
    assert (root / "build/site/index.html").as_uri() in result.stdout
    return root


@pytest.fixture
def root(built: Path, tmp_path: Path) -> Path:
    """A checkout that has already been built once."""
    return shutil.copytree(built, tmp_path / "copy")


def test_next_page_links_follow_the_order_of_the_index_pages(built: Path) -> None:
    page, order = built / "build/site/index.html", []
    while found := re.search(r'class="next-page" href="(.*?)"', page.read_text()):
        page = page.parent / found[1]
        order.append(page.stem)
    assert order == ["README", "z", "a", "README", "one", "a", "beyond", "play", "extra"]
    assert ">Use: it<" in page.read_text()


def test_anchors_and_text_are_the_same_as_on_github(built: Path) -> None:
    page = built / "build/site/docs/a.html"
    assert Page(page).anchors >= {"version-31", "ttl_s", "ttl_s-1"}
    assert re.search(r"<p>% of {x}<code.*> --flag", page.read_text())


def test_a_linked_directory_is_published_without_its_hidden_files(built: Path) -> None:
    pages = {page.stem for page in (built / "build/site/source").rglob("*.html")}
    assert pages == {"code", "x.py", "deep", "a b.bin"}
    assert "&lt;b&gt;" in (built / "build/site/source/code/x.py.html").read_text()


def test_untracked_files_in_a_checkout_are_not_published(root: Path) -> None:
    for command in (["git", "init", "-q"], ["git", "add", "code"]):
        subprocess.run(command, cwd=root, check=True)
    (root / "bin").mkdir()
    (root / "bin/git").symlink_to(shutil.which("git"))
    (root / "code/deep/node.key").write_text("secret")
    assert build(root).returncode == 0
    assert {page.stem for page in (root / "build/site/source").rglob("*.html")} == {"code", "x.py", "deep", "a b.bin"}


def test_renaming_a_heading_fails_every_build_until_the_link_is_fixed(root: Path) -> None:
    (root / "docs/a.md").write_text(FILES["docs/a.md"].replace("3.1", "3.2"))
    for _ in range(2):
        assert "README.html: no such anchor: docs/a.html#version-31" in failure(root)
    (root / "README.md").write_text(FILES["README.md"].replace("-31", "-32"))
    assert build(root).returncode == 0


def test_deleting_a_linked_file_fails_every_build(root: Path) -> None:
    (root / "docs/a.md").unlink()
    (root / "code/x.py").unlink()
    for _ in range(2):
        assert re.findall(r"no such file in the repository: (\w+/\S+)", failure(root))[1:] == ["docs/a.md", "code/x.py"]


@pytest.mark.parametrize(
    "links",
    [
        {"![a](lost.png)": "lost.png", "[a](../..)": "in the repository: ../.."},
        {
            "[a](#lost)": "no such anchor: #lost",
            "[a](../code/x.py#L3)": "x.py.html#L3",
            '<a href="lost.html">a</a>': "no such file: lost.html",
            "![a](http://127.0.0.1/a.png)": "loads from another host",
        },
    ],
)
def test_other_bad_links_fail_the_build(root: Path, links: dict[str, str]) -> None:
    (root / "docs/z.md").write_text("\n\n".join(["# Z", *links]))
    errors = failure(root)
    assert [message for message in links.values() if message not in errors] == []


def test_a_page_missing_from_the_index_fails_the_build(root: Path) -> None:
    (root / "docs/new.md").write_text("# New")
    assert "docs/new.md" in failure(root)


def test_a_missing_or_failing_npm_is_explained_and_nothing_is_cached(root: Path) -> None:
    shutil.rmtree(root / "build")
    assert "Install npm" in failure(root)
    (root / "bin").mkdir()
    (root / "bin/npm").write_text("#!/bin/sh\nexit 1\n")
    (root / "bin/npm").chmod(0o755)
    assert "could not download mermaid" in failure(root)
    assert list((root / "build").iterdir()) == []
