"""Build the site for the checkout in the current directory, and check its links."""

import gc
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from sphinx.cmd.build import build_main

from docsite.libraries import LIBRARIES, download
from docsite.links import broken_links


def main() -> None:
    """Always build from scratch: a page or heading left over from an earlier build would hide a broken link."""
    if sys.argv[1:] or not Path("docs/README.md").is_file():
        sys.exit("Run `python -m docsite` without arguments in the root of the repository, or use `bin/test -e docs`.")
    site = Path("build/site").absolute()
    libraries = {package: download(package, site.parent) for package in LIBRARIES}
    if site.exists():
        shutil.rmtree(site)
    sys.stderr.write("Building the site. This can take a minute.\n")
    gc.set_threshold(100_000)  # the default rescans Sphinx's large document trees too often
    with TemporaryDirectory() as cache:
        if build_main(["--quiet", "--fail-on-warning", "-c", str(Path(__file__).parent), "-d", cache, ".", str(site)]):
            sys.exit("The build failed. See the messages above.")
    for package, library in libraries.items():
        shutil.copytree(library, site / "_static" / package)
    shutil.copy(site / "README.html", site / "index.html")
    if broken := sorted(set(broken_links(site))):
        sys.exit("\n".join([*broken, "The build failed. Fix these links in the Markdown."]))
    sys.stdout.write(f"Built the site. Open {(site / 'index.html').as_uri()}\n")


if __name__ == "__main__":
    main()
