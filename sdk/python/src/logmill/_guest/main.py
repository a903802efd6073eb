"""Loads the module from the directory that `logmill.build` has prepared."""

import gc
import importlib
import json
import os
import sys
import warnings

from .._trace import Trace
from . import stdlib
from .archive import Archive
from .exports import Exports

Consumer = Timers = BatchHandler = Router = Filter = Exports

_SITE_PACKAGES = os.path.dirname(os.path.dirname(os.path.dirname(__file__)))
_STAGE = os.path.dirname(_SITE_PACKAGES)
# Tools and user interfaces, which cannot work in a component.
_UNUSABLE = frozenset(
    {"_pyrepl", "curses", "ensurepip", "idlelib", "pydoc_data", "site-packages", "test", "tkinter"}
    | {"turtle.py", "turtledemo", "venv", "config-3.14-wasm32-wasi", "lib-dynload"}
)


class _UnavailableModules:
    """The last finder: explains why a module, such as a native extension, is missing."""

    def __init__(self, problems: dict[str, str]) -> None:
        self._problems = problems

    def find_spec(self, fullname: str, path: object, target: object = None) -> None:
        if fullname in self._problems:
            raise ModuleNotFoundError(self._problems[fullname], name=fullname)


def _load() -> None:
    with open(f"{_STAGE}/plan.json", encoding="utf-8") as file:
        plan = json.load(file)
    archive = Archive(stdlib.importing)
    archive.add_tree(os.path.dirname(warnings.__file__), skip=_UNUSABLE)
    archive.add_tree(_SITE_PACKAGES, skip=frozenset({"logmill"}))
    archive.add_tree(f"{_STAGE}/project", is_authors=True)
    archive.install()
    sys.path[:] = [
        *(os.path.normpath(f"{_STAGE}/project/{path}") for path in plan["paths"]),
        os.path.dirname(warnings.__file__),
        _SITE_PACKAGES,
    ]
    sys.meta_path.append(_UnavailableModules(plan["unavailable"]))
    stdlib.install()
    os.chdir(f"{_STAGE}/project")
    Exports.module_class = getattr(importlib.import_module(plan["module"]), plan["class"])
    for name, location in plan["preload"].items():
        try:
            importlib.import_module(name)
        except ImportError as error:
            raise ImportError(f"{error} ({location})") from None
    stdlib.end_call()
    # The collector would otherwise write to all objects of the snapshot, in each instance.
    gc.collect()
    gc.freeze()


try:
    _load()
except BaseException as error:
    with open(f"{_STAGE}/error.txt", "w", encoding="utf-8") as report:
        report.write(Trace(error, root=f"{_STAGE}/project").brief())
    raise
