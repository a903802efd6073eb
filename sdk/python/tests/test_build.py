"""The builder up to componentize-py. Each case has a process, since it imports the project."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

MODULE = """\
from logmill import Consumer, Done
class App(Consumer):
    def handle(self, message):
        return Done()
"""
PREPARE = """\
import sys
from pathlib import Path
from logmill.build._stage import prepare
print(*prepare(Path.cwd(), sys.argv[1], Path(sys.argv[2])).inputs, sep="\\n")
"""
NATIVE = {
    "pydantic": ("pydantic-core", {"pydantic/__init__.py": "import pydantic_core"}),
    "pydantic_core": (
        "",
        {"pydantic_core/__init__.py": "from . import _core", "pydantic_core/_core.abi3.so": ""},
    ),
    "fast": (
        "",
        {
            "fast/__init__.py": "try: from . import _speedups\nexcept ImportError: from . import a",
            "fast/_speedups.abi3.so": "",
            "fast/a.py": "",
            "fast/a.abi3.so": "",
        },
    ),
}


def write(directory: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def run(tmp_path: Path, files: dict[str, str], *arguments: str) -> subprocess.CompletedProcess[str]:
    for name, (requires, contents) in NATIVE.items():
        metadata = f"Name: {name}\nVersion: 1\n" + (requires and f"Requires-Dist: {requires}\n")
        record = "".join(f"{file},,\n" for file in contents)
        info = {f"{name}-1.dist-info/METADATA": metadata, f"{name}-1.dist-info/RECORD": record}
        write(tmp_path / "site-packages", contents | info)
    manifest = '[project]\ndependencies = ["logmill-module", "pydantic", "fast"]'
    write(tmp_path / "app", {"pyproject.toml": manifest, **files})
    return subprocess.run(
        [sys.executable, "-B", *arguments],
        cwd=tmp_path / "app",
        env={**os.environ, "PYTHONPATH": str(tmp_path / "site-packages")},
        capture_output=True,
        text=True,
    )


@pytest.mark.parametrize(
    ("source", "error"),
    [
        ("\ndef f(:", "SyntaxError: invalid syntax (app.py:2)"),
        ("\nimport nowhere", "ModuleNotFoundError: No module named 'nowhere' (app.py:2)"),
        ("import pytest", "add it to `dependencies` in pyproject.toml"),
        ("def f():\n import nowhere", "No module named 'nowhere' (app.py:2)"),
        ("from logmill import Nothing", "cannot import name 'Nothing' from 'logmill' (app.py:1)"),
        (
            "def f():\n import pydantic",
            "pydantic-core (required by pydantic) needs the native extension pydantic_core._core, "
            "which cannot run in WebAssembly; use a dataclass with message.json(MyClass), or "
            "pydantic<2 (imported by app.py:2)",
        ),
        ("import logmill\nlogmill.state.get('a')", "not at import"),
        ("", "app.py defines no subclass of Consumer"),
        (MODULE + "class Other(App): pass", 'choose one, as in entry = "app.py:App"'),
        (MODULE.replace("handle", "handel"), "App in app.py must define the method handle"),
        (MODULE + "    def __init__(self): pass", "must take the arguments (self, config)"),
    ],
)
def test_a_mistake_is_a_short_error(tmp_path: Path, source: str, error: str) -> None:
    result = run(tmp_path, {"app.py": source}, "-m", "logmill.build", "app.py", "--out", "m.wasm")
    assert result.returncode == 1
    assert error in result.stderr
    assert str(tmp_path) not in result.stderr
    assert len(result.stderr.splitlines()) <= 4


@pytest.mark.parametrize("name", [".env", "prod.env", ".secrets/token"])
def test_a_private_file_that_is_read_at_import_is_rejected(tmp_path: Path, name: str) -> None:
    files = {"app.py": f"open({name!r}).close()\n{MODULE}", name: "TOKEN=1"}
    result = run(tmp_path, files, "-c", PREPARE, "app.py", str(tmp_path / "stage"))
    assert f"the module reads {name} at import" in result.stderr


def test_only_what_the_entry_may_use_is_staged(tmp_path: Path) -> None:
    used = {
        "src/shop/__init__.py": "",
        "src/shop/app.py": f"import fast\nopen('rules.txt').close()\n{MODULE}"
        "def f(x):\n from . import lazy\n if x: import rarely",
        "src/shop/lazy.py": "import csv",
        "src/shop/data.json": "",
        "src/rarely.py": "",
        "rules.txt": "",
    }
    unused = {"src/shop/test_app.py": "", "src/other.py": "(", "README.md": ""}
    unused |= {"src/shop/.env": "", "src/shop/prod.env": ""}
    stage = tmp_path / "stage"
    result = run(tmp_path, used | unused, "-c", PREPARE, "src/shop/app.py:App", str(stage))
    assert result.returncode == 0, result.stderr
    inputs = {Path(line) for line in result.stdout.splitlines()}
    own = {path for path in inputs if path.is_relative_to(tmp_path) and path.is_file()}
    assert own == {tmp_path / "app" / name for name in [*used, "pyproject.toml"]}
    assert {"module.wit", "_verdict.py"} <= {path.name for path in inputs}
    assert not list(stage.rglob("*.so"))
    plan = json.loads((stage / "plan.json").read_text())
    assert plan["module"] == "shop.app"
    assert {"shop.lazy", "csv"} <= set(plan["preload"])


@pytest.mark.parametrize(
    ("source", "watched"),
    [
        ("", set()),
        ("import shop", {"shop", "shop/plugins"}),
        ("try: import local\nexcept ImportError: pass", {"local", "local.py"}),
        ("from importlib import import_module", {".", "shop", "shop/plugins"}),
    ],
)
def test_the_inputs_cover_files_that_are_added_later(
    tmp_path: Path, source: str, watched: set[str]
) -> None:
    files = {"app.py": f"{source}\n{MODULE}", "shop/__init__.py": "", "shop/plugins/a.py": ""}
    result = run(tmp_path, files, "-c", PREPARE, "app.py", str(tmp_path / "stage"))
    assert result.returncode == 0, result.stderr
    others = {path for path in map(Path, result.stdout.splitlines()) if not path.is_file()}
    assert others == {tmp_path / "app" / name for name in watched}
