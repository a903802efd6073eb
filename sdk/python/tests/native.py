"""A dependency with a native extension for WASI, which is assembled here to need no C compiler."""

import zipfile
from pathlib import Path

from logmill.build._wasm import sized, vector

# A `PyModuleDef` with the addresses of its name and docstring, which follow it.
_DEFINITION_BYTES, _NAME_AT, _DOC_AT = 52, 20, 24
_DATA = bytes(_DEFINITION_BYTES) + b"n\0from a WASI wheel\0"


def add_native_dependency(project: Path) -> Path:
    """Returns a directory in which the package `tiny` is installed without its extension."""
    manifest = project / "pyproject.toml"
    manifest.write_text(
        manifest.read_text().replace("dependencies = [", 'dependencies = ["tiny", ')
    )
    (project / "wasi-wheels").mkdir()
    name = "wasi-wheels/tiny-1-cp314-cp314-wasi_0_0_0_wasm32.whl"
    with zipfile.ZipFile(project / name, "w") as wheel:
        wheel.writestr("tiny/__init__.py", "")
        wheel.writestr("tiny/native.cpython-314-wasm32-wasi.so", _extension())
    info = project.parent / "installed/tiny-1.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text("Name: tiny\nVersion: 1\n")
    return info.parent


def _extension() -> bytes:
    def point(field: int, to: int) -> bytes:
        return b"\x23\0\x23\0\x41" + bytes([to, 0x6A, 0x36, 2, field])

    fields = point(_NAME_AT, _DEFINITION_BYTES) + point(_DOC_AT, _DEFINITION_BYTES + 2)
    imports = {
        b"memory": b"\x02\0\0",
        b"__memory_base": b"\x03\x7f\0",
        b"PyModuleDef_Init": b"\0\0",
    }
    sections = {
        1: [b"\x60\x01\x7f\x01\x7f", b"\x60\0\x01\x7f"],
        2: [sized(b"env") + sized(name) + kind for name, kind in imports.items()],
        3: [b"\x01"],
        7: [sized(b"PyInit_native") + b"\0\x01"],
        10: [sized(b"\0" + fields + b"\x23\0\x10\0\x0b")],
        11: [b"\0\x23\0\x0b" + sized(_DATA)],
    }
    memory = b"\x01" + sized(bytes([len(_DATA), 3, 0, 0]))
    needed = b"\x02" + sized(vector(sized(b"libpython3.14.so")))
    encoded = (bytes([id]) + sized(vector(*items)) for id, items in sections.items())
    return b"".join([b"\0asm\x01\0\0\0\0", sized(sized(b"dylink.0") + memory + needed), *encoded])
