"""Runs componentize-py on a *stage*, the directory with the SDK and a project's dependencies, and
caches the result.
"""

import os
import subprocess
import sys
from pathlib import Path

from . import BuildError
from ._library import library
from ._patch import free_passed_bytes
from ._stage import Stage
from ._wasm import sized

# The module that componentize-py imports. It runs in the stage, whose root is the first entry of
# the guest's `sys.path`.
_ENTRY = """\
import os, sys
sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(__file__) + "/site-packages")
from logmill._guest.main import BatchHandler, Consumer, Filter, Router, Timers
"""


def build_component(stage: Stage, bases: Path) -> bytes:
    """Returns the component for a stage. That is a *base*, which has everything but the user's
    project, followed by the section that the WIT function `host.source` returns.

    The base is read from the cache directory `bases`, or built and stored there.
    """
    path = bases / f"base-{stage.key}.wasm"
    try:
        # Counts as a use, since the least recently modified files of the directory are evicted.
        os.utime(path)
        base = path.read_bytes()
    except FileNotFoundError:
        base = _build_base(stage)
        bases.mkdir(parents=True, exist_ok=True)
        unfinished = path.with_suffix(f".{os.getpid()}")
        unfinished.write_bytes(base)
        unfinished.replace(path)
    return base + b"\0" + sized(sized(b"logmill:source") + stage.source)


def _build_base(stage: Stage) -> bytes:
    directory = stage.directory
    (directory / "_logmill_entry.py").write_text(_ENTRY, encoding="utf-8")
    (directory / "configure.cpython-314-wasm32-wasi.so").write_bytes(library())
    # componentize-py adds the packages of `VIRTUAL_ENV`, or else those of the interpreter.
    (directory / "empty/lib/site-packages").mkdir(parents=True)
    environment = {**os.environ, "VIRTUAL_ENV": str(directory / "empty"), "RUST_BACKTRACE": "0"}
    command = [
        *(sys.executable, "-c", "import componentize_py; componentize_py.script()"),
        *("--quiet", "--wit-path", "wit", "--world", "python-module"),
        *("componentize", "_logmill_entry", "--python-path", ".", "--output", "module.wasm"),
    ]
    result = subprocess.run(
        command, cwd=directory, env=environment, capture_output=True, text=True, errors="replace"
    )
    if (report := directory / "error.txt").exists():
        raise BuildError(
            f"{report.read_text(encoding='utf-8')}\n"
            "The SDK or a dependency fails to load in WebAssembly, which has Python 3.14 without "
            "threads, processes, ssl and ctypes."
        )
    if result.returncode != 0:
        raise BuildError(f"componentize-py failed:\n{result.stderr.strip()[-2000:]}")
    return free_passed_bytes((directory / "module.wasm").read_bytes())
