"""Fails once the installed componentize-py makes one of the builder's workarounds unnecessary.

See `upstream/README.md`. Each test builds a component, so select them with `pytest -m component`.
"""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.component

UPSTREAM = Path(__file__).parent / "upstream"


def run(script: str) -> str:
    command = [sys.executable, str(UPSTREAM / script)]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout


@pytest.fixture(scope="module")
def interpreter() -> str:
    return run("reproductions/interpreter.py")


def test_the_runtime_still_leaks_bytes() -> None:
    lost_kib = dict(re.findall(r"from (\S+): (-?\d+) KiB", run("reproductions/leak.py")))
    assert int(lost_kib["get-text"]) < 64, "the measurement is broken"
    assert int(lost_kib["get-bytes"]) > 192, "the leak is fixed: remove build/_patch.py"


def test_the_interpreter_still_ignores_the_hash_seed(interpreter: str) -> None:
    advice = "pass PYTHONHASHSEED to componentize-py, instead of setting it in build/_library.py"
    assert "hashes are randomized: True" in interpreter, advice


def test_the_interpreter_still_lacks_an_allocator(interpreter: str) -> None:
    advice = "remove the free lists from build/_library.py"
    assert "has a small-object allocator: False" in interpreter, advice


def test_the_functions_that_the_builder_relies_on_are_found() -> None:
    assert "wit_dylib_pop_list: function" in run("locate.py")
