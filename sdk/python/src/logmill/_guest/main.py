"""The entry point of a component, which prepares the interpreter while its base is built.

A *base* is a cached component that has everything but the user's project. Importing this file loads
the libraries from the directory that `logmill.build` has staged. Each instance later imports the
project from the component's section `logmill:source`.
"""

import gc
import importlib
import json
import marshal
import os
import sys
import warnings
from contextlib import suppress

from .._trace import Trace
from . import stdlib
from .archive import Archive
from .broker import interface
from .exports import Exports
from .files import mounted

# componentize-py looks for a class with the name of each exported interface.
Consumer = Timers = BatchHandler = Router = Filter = Exports

_SITE_PACKAGES = os.path.dirname(os.path.dirname(os.path.dirname(__file__)))
_STAGE = os.path.dirname(_SITE_PACKAGES)
_PROJECT = f"{_STAGE}/project"
# The parts of the standard library that are left out: tools and user interfaces, which cannot work
# in a component.
_UNUSABLE = frozenset(
    {"_pyrepl", "curses", "ensurepip", "idlelib", "pydoc_data", "site-packages", "test", "tkinter"}
    | {"turtle.py", "turtledemo", "venv", "config-3.14-wasm32-wasi", "lib-dynload"}
)


class _UnavailableModules:
    """The import system's last finder, which raises an error that explains why a module, such as a
    native extension, is missing.
    """

    def __init__(self, problems: dict[str, str]) -> None:
        self._problems = problems

    def find_spec(self, fullname: str, path: object, target: object = None) -> None:
        if fullname in self._problems:
            raise ModuleNotFoundError(self._problems[fullname], name=fullname)


def _load() -> None:
    """Loads the standard library and the dependencies into memory, and sets `Exports.load`."""
    with open(f"{_STAGE}/plan.json", encoding="utf-8") as file:
        plan = json.load(file)
    archive = Archive(stdlib.importing)
    archive.add_tree(os.path.dirname(warnings.__file__), skip=_UNUSABLE)
    archive.add_tree(_SITE_PACKAGES, skip=frozenset({"logmill"}))
    archive.install()
    sys.path[:] = [os.path.dirname(warnings.__file__), _SITE_PACKAGES]
    sys.meta_path.append(_UnavailableModules(plan["unavailable"]))
    stdlib.install()

    for name in plan["libraries"]:
        # This only saves time. Importing the project reports a failure.
        with suppress(Exception):
            importlib.import_module(name)

    read_source = interface("host").source

    def load_project() -> None:
        source = read_source()
        if source is None:
            raise RuntimeError("the component lacks its section logmill:source; build it again")
        with mounted(archive, _PROJECT):
            _load_project(archive, source)

    Exports.load = load_project
    _end_loading()


def _load_project(archive: Archive, source: bytes) -> None:
    """Imports the user's project from the contents of the source section, and finds its class."""
    project = marshal.loads(source)
    archive.add_project(_PROJECT, project["files"])
    sys.path[:0] = (os.path.normpath(f"{_PROJECT}/{path}") for path in project["paths"])
    Exports.module_class = getattr(importlib.import_module(project["module"]), project["class"])
    for name, location in project["preload"].items():
        try:
            importlib.import_module(name)
        except ImportError as error:
            raise ImportError(f"{error} ({location})") from None
    _end_loading()


def _end_loading() -> None:
    stdlib.end_call()
    # The collector would otherwise write to all objects of the snapshot, in each instance.
    gc.collect()
    gc.freeze()


try:
    _load()
except BaseException as error:
    with open(f"{_STAGE}/error.txt", "w", encoding="utf-8") as report:
        report.write(Trace(error, root=_PROJECT).brief())
    raise
