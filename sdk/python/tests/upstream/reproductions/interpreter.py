"""The interpreter ignores `PYTHONHASHSEED`, and has no allocator for small objects.

Needs componentize-py from PyPI.
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

WIT = "package local:reproduction; world guest {}"
# componentize-py runs the top level in the guest's interpreter, before it takes the snapshot.
APP = """
import os, sys

with open(os.path.dirname(__file__) + "/report.txt", "w") as report:
    print("hashes are randomized:", bool(sys.flags.hash_randomization), file=report)
    # Only pymalloc and mimalloc count their blocks.
    print("has a small-object allocator:", sys.getallocatedblocks() > 0, file=report)
"""

with tempfile.TemporaryDirectory() as directory:
    Path(directory, "guest.wit").write_text(WIT)
    Path(directory, "app.py").write_text(APP)
    tool = [sys.executable, "-c", "import componentize_py; componentize_py.script()"]
    arguments = ["--quiet", "--wit-path", "guest.wit", "componentize", "app", "-o", "app.wasm"]
    environment = {**os.environ, "PYTHONHASHSEED": "0"}
    subprocess.run([*tool, *arguments], cwd=directory, env=environment, check=True)
    print(Path(directory, "report.txt").read_text(), end="")
