"""Downloads the JavaScript libraries at build time, so that the site loads nothing from other hosts."""

import shutil
import subprocess
import sys
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory

# For each npm package: its version, its script and its licence.
LIBRARIES = {
    "mermaid": ("13.0.0", "dist/mermaid.min.js", "LICENSE"),
    "minisearch": ("7.3.1", "dist/umd/index.js", "LICENSE.txt"),
}


def download(package: str, cache: Path) -> Path:
    """Return a directory in `cache` with the package's script and licence. Only the first call needs npm."""
    version, *files = LIBRARIES[package]
    library = cache / f"{package}-{version}"
    if library.exists():
        return library
    if not shutil.which("npm"):
        sys.exit(f"The first build needs npm to download {package}. Install npm and try again.")
    cache.mkdir(exist_ok=True)
    with TemporaryDirectory(dir=cache) as scratch:
        command = ["npm", "pack", "--ignore-scripts", "--loglevel=error", f"{package}@{version}"]
        if subprocess.run(command, cwd=scratch, stdout=subprocess.DEVNULL).returncode:
            sys.exit(f"npm could not download {package} {version}. Check your network connection and try again.")
        unpacked = Path(scratch, "unpacked")
        unpacked.mkdir()
        with tarfile.open(Path(scratch, f"{library.name}.tgz")) as archive:
            for name in files:
                file = archive.extractfile(f"package/{name}")
                assert file is not None
                (unpacked / Path(name).name).write_bytes(file.read())
        return unpacked.rename(library)  # last, so that an interrupted download is never cached
