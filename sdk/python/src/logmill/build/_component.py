"""Runs componentize-py."""

import os
import subprocess
import sys
from pathlib import Path

from . import BuildError
from ._patch import free_passed_bytes, sized, vector
from ._stage import Stage

# Runs in the stage, whose root is the first entry of the guest's `sys.path`.
_ENTRY = """\
import os, sys
sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(__file__) + "/site-packages")
from logmill._guest.main import BatchHandler, Consumer, Filter, Router, Timers
"""


def componentize(stage: Stage, out: os.PathLike[str]) -> None:
    directory = stage.directory
    (directory / "_logmill_entry.py").write_text(_ENTRY, encoding="utf-8")
    (directory / "hash_seed.cpython-314-wasm32-wasi.so").write_bytes(_hash_seed_library())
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
            "The module fails to import in WebAssembly, which has Python 3.14 without threads, "
            "processes, ssl and ctypes."
        )
    if result.returncode != 0:
        raise BuildError(f"componentize-py failed:\n{result.stderr.strip()[-2000:]}")
    Path(out).write_bytes(free_passed_bytes((directory / "module.wasm").read_bytes()))


def _hash_seed_library() -> bytes:
    """A WebAssembly shared library whose constructor calls `putenv("PYTHONHASHSEED=0")`.

    Otherwise each build would have its own hash seed, and iterate over a set of strings in another
    order. componentize-py has no option for the interpreter's environment, but it links all
    libraries that it finds, and their constructors run before the interpreter starts.
    """

    def section(id: int, *items: bytes) -> bytes:
        return bytes([id]) + sized(vector(*items))

    setting = b"PYTHONHASHSEED=0\0"
    env = sized(b"env")
    memory_info = b"\x01" + sized(bytes([len(setting), 0, 0, 0]))
    needed = b"\x02" + sized(b"\x01" + sized(b"libc.so"))
    return b"".join(
        [
            b"\0asm\x01\0\0\0",
            b"\0" + sized(sized(b"dylink.0") + memory_info + needed),
            # Types: (i32) -> i32, and () -> ().
            section(1, b"\x60\x01\x7f\x01\x7f", b"\x60\0\0"),
            # Imports: the memory, global 0 and function 0.
            section(
                2,
                env + sized(b"memory") + b"\x02\0\0",
                env + sized(b"__memory_base") + b"\x03\x7f\0",
                env + sized(b"putenv") + b"\0\0",
            ),
            # Function 1, its export, and its code: global.get 0, call 0, drop.
            section(3, b"\x01"),
            section(7, sized(b"_initialize") + b"\0\x01"),
            section(10, sized(b"\0\x23\0\x10\0\x1a\x0b")),
            # The data, at global 0.
            section(11, b"\0\x23\0\x0b" + sized(setting)),
        ]
    )
