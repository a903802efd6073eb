"""Each `bytes` object that a guest passes to the host leaks a copy.

Needs componentize-py and wasmtime from PyPI.
"""

import subprocess
import sys
import tempfile
from pathlib import Path

from wasmtime import Config, Engine, Store, WasiConfig
from wasmtime.component import Component, Linker

WIT = """
package local:reproduction;
world guest {
  export get-bytes: func() -> list<u8>;
  export get-text: func() -> string;
  export free-kib: func() -> u32;
}
"""
APP = """
class WitWorld:
    def get_bytes(self):
        return b"x" * 8192

    def get_text(self):
        return "x" * 8192

    def free_kib(self):
        blocks = [None] * 20_000
        try:
            for count in range(len(blocks)):
                blocks[count] = bytes(4000)
        except MemoryError:
            blocks.clear()
        return count * 4
"""

with tempfile.TemporaryDirectory() as directory:
    Path(directory, "guest.wit").write_text(WIT)
    Path(directory, "app.py").write_text(APP)
    tool = [sys.executable, "-c", "import componentize_py; componentize_py.script()"]
    arguments = ["--quiet", "--wit-path", "guest.wit", "componentize", "app", "-o", "app.wasm"]
    subprocess.run([*tool, *arguments], cwd=directory, check=True)

    config = Config()
    config.cranelift_opt_level = "none"
    engine = Engine(config)
    component = Component.from_file(engine, str(Path(directory, "app.wasm")))

store = Store(engine)
store.set_wasi(WasiConfig())
store.set_limits(memory_size=64 << 20)
linker = Linker(engine)
linker.add_wasip2()
instance = linker.instantiate(store, component)


def call(name):
    function = instance.get_func(store, name)
    result = function(store)
    function.post_return(store)
    return result


for name in ["get-text", "get-bytes"]:
    before = call("free-kib")
    for _ in range(32):
        call(name)
    print(f"lost after 32 results of 8 KiB from {name}: {before - call('free-kib')} KiB")
