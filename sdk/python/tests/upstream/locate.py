"""Finds what the builder relies on in the installed componentize-py: `python locate.py`.

It builds an empty component, and searches its core modules. Anything that is missing, or has
changed its form, is an error.
"""

import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

from logmill.build import _wasm
from logmill.build._patch import DEALLOC_BYTES, POP_LIST

# The numbers of parameters and results, all i32, that `_patch.py` and `_library.py` assume.
SIGNATURES = {
    POP_LIST: (3, 1),
    DEALLOC_BYTES: (5, 0),
    b"PyMem_GetAllocator": (2, 0),
    b"PyMem_SetAllocator": (2, 0),
    b"putenv": (1, 1),
    b"malloc_usable_size": (1, 1),
}
# `*(block - 4)`, with which dlmalloc reads the size of a block.
LOAD_HEADER = b"\x20\0\x41\x7c\x6a\x28\x02\0"
I32 = b"\x7f"


class Function(NamedTuple):
    section: int
    """The position of the function's core module among the sections of the component."""
    position: int
    parameters: bytes
    results: bytes
    body: bytes


def build_empty_component() -> bytes:
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "empty.wit").write_text("package local:empty; world empty {}")
        Path(directory, "app.py").touch()
        tool = [sys.executable, "-c", "import componentize_py; componentize_py.script()"]
        arguments = ["--quiet", "--wit-path", "empty.wit", "componentize", "app", "-o", "app.wasm"]
        subprocess.run([*tool, *arguments], cwd=directory, check=True)
        return Path(directory, "app.wasm").read_bytes()


def find_functions(component: bytes) -> dict[bytes, Function]:
    """Returns the definition of each function in `SIGNATURES` that a core module exports."""
    found = {}
    for section, (id, module) in enumerate(_wasm.read_sections(component)):
        if id != _wasm.CORE_MODULE_SECTION:
            continue
        contents = dict(_wasm.read_sections(module))
        exports = _wasm.read_exports(contents)
        names = SIGNATURES.keys() & exports.keys()
        if not names:
            continue

        imported = _wasm.count_imported_functions(contents.get(_wasm.IMPORT_SECTION, b"\0"))
        reader = _wasm.Reader(contents[_wasm.TYPE_SECTION])
        types = [(reader.number(), reader.sized(), reader.sized()) for _ in reader.items()]
        reader = _wasm.Reader(contents[_wasm.FUNCTION_SECTION])
        own_types = [types[reader.number()] for _ in reader.items()]
        reader = _wasm.Reader(contents[_wasm.CODE_SECTION])
        bodies = [reader.sized() for _ in reader.items()]

        # A library comes after the linker's module, which has a stub for some of its functions.
        for name in names:
            position = exports[name].position
            _, parameters, results = own_types[position - imported]
            body = bodies[position - imported]
            found[name] = Function(section, position, parameters, results, body)
    return found


def main() -> None:
    functions = find_functions(build_empty_component())
    for name, (parameters, results) in SIGNATURES.items():
        function = functions.get(name)
        if function is None:
            sys.exit(f"no core module exports {name.decode()}")
        if (function.parameters, function.results) != (I32 * parameters, I32 * results):
            sys.exit(f"{name.decode()} has another signature")
        print(f"{name.decode()}: function {function.position} in section {function.section}")

    if LOAD_HEADER not in functions[b"malloc_usable_size"].body:
        sys.exit("malloc no longer keeps the size of a block in the 4 bytes before it")
    print("malloc keeps the size of a block in the 4 bytes before it")


if __name__ == "__main__":
    main()
