"""Fixes a memory leak in the runtime that componentize-py links into each component.

To pass `bytes` to the host, as an argument or a result, the runtime's `wit_dylib_pop_list` makes a
copy that it never frees. This module wraps that function in one that has the copy freed at the end
of the call, as the bindings do for all other lists.

`tests/upstream/README.md` in the repository has a reproduction, and the steps for an upgrade.
"""

from . import BuildError, _wasm
from ._wasm import Export, Reader, leb128, sized, vector

COMPONENTIZE_PY = "0.25.1"
"""The only supported version of componentize-py, which has the leak. In a version without it, the
wrapper would free each copy twice.
"""

POP_LIST = b"wit_dylib_pop_list"
"""The name of the runtime's export that leaks: `(call, type, copy) -> length`."""
DEALLOC_BYTES = b"wit_dylib_dealloc_bytes"
"""The name of the runtime's export that frees a copy: `(call, copy, length, alignment, defer)`."""


def free_passed_bytes(component: bytes) -> bytes:
    """Returns the component with the leak fixed. Raises `BuildError` if it lacks the runtime."""
    sections = list(_wasm.read_sections(component))
    for position, (id, content) in enumerate(sections):
        if id == _wasm.CORE_MODULE_SECTION and (module := _wrap_pop_list(content)):
            sections[position] = (id, module)
            return _wasm.replace_sections(component, sections)
    raise BuildError(f"the component lacks the runtime of componentize-py {COMPONENTIZE_PY}")


def _wrap_pop_list(module: bytes) -> bytes | None:
    """Appends the wrapper to the runtime's core module, and exports it instead of the function that
    leaks. Returns None for any other core module.
    """
    sections = list(_wasm.read_sections(module))
    contents = dict(sections)
    exports = _wasm.read_exports(contents)
    if POP_LIST not in exports:
        return None
    pop_list = exports[POP_LIST].position
    dealloc_bytes = exports[DEALLOC_BYTES].position

    imported = _wasm.count_imported_functions(contents[_wasm.IMPORT_SECTION])
    reader = Reader(contents[_wasm.FUNCTION_SECTION])
    types = [reader.number() for _ in reader.items()]
    reader = Reader(contents[_wasm.CODE_SECTION])
    bodies = [reader.sized() for _ in reader.items()]

    # The wrapper becomes the last function, so no other index changes.
    exports[POP_LIST] = Export(_wasm.FUNCTION, imported + len(types))
    types.append(types[pop_list - imported])
    bodies.append(_wrapper(pop_list, dealloc_bytes))

    encoded_exports = [
        sized(name) + bytes([export.kind]) + leb128(export.position)
        for name, export in exports.items()
    ]
    changed = {
        _wasm.FUNCTION_SECTION: vector(*map(leb128, types)),
        _wasm.EXPORT_SECTION: vector(*encoded_exports),
        _wasm.CODE_SECTION: vector(*map(sized, bodies)),
    }
    return _wasm.replace_sections(module, [(id, changed.get(id, old)) for id, old in sections])


def _wrapper(pop_list: int, dealloc_bytes: int) -> bytes:
    """Assembles the body of the wrapper, given the indexes of the two functions that it calls.

    Its signature is `(call, type, copy) -> length`. `*copy` is null unless the list is `bytes`.
    """
    load_copy = b"\x20\x02\x28\x02\0"
    return b"".join(
        [
            # One local: the length.
            b"\x01\x01\x7f",
            # length = pop_list(call, type, copy)
            b"\x20\0\x20\x01\x20\x02\x10" + leb128(pop_list) + b"\x21\x03",
            # if *copy:
            load_copy + b"\x04\x40",
            #     dealloc_bytes(call, *copy, length, alignment=1, defer=True)
            b"\x20\0" + load_copy + b"\x20\x03\x41\x01\x41\x01\x10" + leb128(dealloc_bytes),
            # return length
            b"\x0b\x20\x03\x0b",
        ]
    )
