"""A process that runs for long goes on with the code that it started with, even if ddb is replaced on the disk.

Python reads a module when it is first imported, which may be days after the start. By then ddb.pyz, or the installed
package, may be another version, half written, or gone. So such a process calls `keep`, which reads ddb's code into
memory. As long as a file is unchanged, Python uses it as always, with its bytecode. After a change, the copy serves
imports and child processes. An open file would not do, because `cp` overwrites its target in place.
"""

from __future__ import annotations

import atexit
import contextlib
import io
import os
import sys
from collections.abc import Iterator, Sequence
from functools import cache, cached_property
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from zipimport import zipimporter

from ddb.util.launcher import ROOT as ROOT


@cache
def keep() -> OwnCode:
    """Keep the code that is on the disk at the first call, and return it."""
    code = OwnCode()
    sys.meta_path.insert(0, code)
    return code


class OwnCode:
    """The files of ddb in memory, and the finder and loader of their modules (PEP 451)."""

    def __init__(self) -> None:
        self._is_zip = os.path.isfile(ROOT)
        self._written = ""  # the temporary file for child processes, once there is one
        self._stamps: dict[str, object] = {}
        self._contents: dict[str, bytes] = {}
        for path in [ROOT] if self._is_zip else _files_in(os.path.join(ROOT, "ddb")):
            with contextlib.suppress(OSError), open(path, "rb", buffering=0) as file:  # an editor may leave a dead link
                self._stamps[path] = _stamp(file.fileno())
                self._contents[path] = file.read()
        for name, module in list(sys.modules.items()):
            if name.partition(".")[0] in ("ddb", "__main__"):
                self._serve_tracebacks(getattr(module, "__spec__", None))

    def import_path(self) -> str:
        """The entry of PYTHONPATH from which a child process imports this code. Raises OSError."""
        if all(map(self._is_unchanged, self._stamps)):
            return os.path.dirname(os.path.realpath(os.path.join(ROOT, "ddb")))
        import tempfile  # these two are slow to load, and rarely needed
        import zipfile

        if not os.path.exists(self._written):  # the system may have cleaned up its temporary files
            handle, path = tempfile.mkstemp(".pyz", "ddb-")
            atexit.register(_remove, path, os.getpid())
            with open(handle, "wb") as file, zipfile.ZipFile(file, "w") as archive:
                for name, content in self._files.items():
                    archive.writestr(name, content)
            self._written = path
        return self._written

    def find_spec(self, name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        """Find a module of ddb in the copy if its file has changed. None leaves the search to Python."""
        if not name.startswith("ddb."):
            return None
        if self._is_zip and self._is_unchanged(ROOT):
            return self._serve_tracebacks(PathFinder.find_spec(name, path))
        file = self._file_of(name)
        origin = os.path.join(ROOT, *file.split("/"))
        if file not in self._files or self._is_unchanged(origin):
            return None
        spec = ModuleSpec(name, self, origin=origin)  # type: ignore[arg-type]
        spec.has_location = True
        if file.endswith("/__init__.py"):
            spec.submodule_search_locations = [os.path.dirname(origin)]
        return spec

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create the module."""

    def exec_module(self, module: ModuleType) -> None:
        """Run the module's source."""
        exec(compile(self.get_source(module.__name__), str(module.__file__), "exec", dont_inherit=True), vars(module))

    def get_source(self, name: str) -> str:
        """The source of the module `name`, or an empty string if ddb has none."""
        if self._is_zip and self._is_unchanged(ROOT):  # this is much faster than unpacking the copy
            with contextlib.suppress(ImportError, OSError, EOFError):
                source = zipimporter(ROOT).get_data(f"{name.replace('.', os.sep)}.py")
                if self._is_unchanged(ROOT):
                    return source.decode()
        return self._files.get(self._file_of(name), b"").decode()

    def _serve_tracebacks(self, spec: ModuleSpec | None) -> ModuleSpec | None:
        """Let tracebacks take the module's lines from the copy. Python would read at the old position in the new zip
        file, and logging an error could then raise EOFError."""
        if spec and isinstance(spec.loader, zipimporter) and os.path.abspath(spec.loader.archive) == ROOT:
            vars(spec.loader)["get_source"] = self.get_source
        return spec

    def _file_of(self, module: str) -> str:
        stem = module.replace(".", "/")
        return f"{stem}.py" if f"{stem}.py" in self._files else f"{stem}/__init__.py"

    def _is_unchanged(self, path: str) -> bool:
        try:
            with open(path, "rb", buffering=0) as file:  # a file that can't be opened any more is no use either
                return _stamp(file.fileno()) == self._stamps.get(path)
        except OSError:
            return False

    @cached_property
    def _files(self) -> dict[str, bytes]:
        """The content of each file but bytecode, by names like "ddb/node.py"."""
        if not self._is_zip:
            start = len(os.path.join(ROOT, ""))
            return {path[start:].replace(os.sep, "/"): content for path, content in self._contents.items()}
        import zipfile

        with zipfile.ZipFile(io.BytesIO(self._contents[ROOT])) as archive:
            return {name: archive.read(name) for name in archive.namelist() if not name.endswith(".pyc")}


def _files_in(directory: str) -> Iterator[str]:
    for parent, folders, names in os.walk(directory):
        folders[:] = [folder for folder in folders if folder != "__pycache__"]
        yield from (parent + os.sep + name for name in names)


def _stamp(file: int) -> object:
    """A value that changes when the file is written or replaced."""
    status = os.stat(file)
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def _remove(path: str, pid: int) -> None:
    if os.getpid() == pid:  # a fork leaves the file to its parent
        with contextlib.suppress(OSError):
            os.remove(path)
