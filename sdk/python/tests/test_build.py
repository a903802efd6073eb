"""The builder up to componentize-py. Each case has a process, since it imports the project."""

import json
import marshal
import os
import subprocess
import sys
import zipfile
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
stage = prepare(Path.cwd(), sys.argv[1], Path(sys.argv[2]))
print(*stage.inputs, sep="\\n")
sys.stderr.write(stage.note)
(stage.directory / "source").write_bytes(stage.source)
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
        metadata = f"Name: {name}\nVersion: {2 if name == 'pydantic' else 1}\n"
        metadata += requires and f"Requires-Dist: {requires}\n"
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
            "which cannot run in WebAssembly; use pydantic<2 or a dataclass with "
            "message.json(MyClass), or put its wheel for WASI into the directory wasi-wheels "
            "(imported by app.py:2)",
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


def test_a_library_that_predates_the_python_of_a_component_is_rejected(tmp_path: Path) -> None:
    old = {"../site-packages/pydantic-1.dist-info/METADATA": "Name: pydantic\nVersion: 1.10.24\n"}
    result = run(tmp_path, {"app.py": MODULE, **old}, "-c", PREPARE, "app.py", "../stage")
    assert 'add "pydantic>=1.10.25" to `dependencies`' in result.stderr


@pytest.mark.parametrize("name", [".env", "prod.env", ".secrets/token", "server.key"])
def test_a_private_file_that_is_read_at_import_is_rejected(tmp_path: Path, name: str) -> None:
    files = {"app.py": f"open({name!r}).close()\n{MODULE}", name: "TOKEN=1"}
    result = run(tmp_path, files, "-c", PREPARE, "app.py", str(tmp_path / "stage"))
    assert f"the module reads {name} at import" in result.stderr


def test_a_link_to_a_private_file_is_not_read_at_import(tmp_path: Path) -> None:
    write(tmp_path / "app", {".env": "TOKEN=1"})
    (tmp_path / "app/settings.txt").symlink_to(".env")
    assert "the module reads settings.txt" in prepare(tmp_path, "open('settings.txt').close()")


def test_secrets_are_left_out_and_data_files_are_listed(tmp_path: Path) -> None:
    home = tmp_path.resolve() / ".projects"
    package = home / "app/pkg"
    kept = ["__init__.py", "credentials.py", "secrets/__init__.py", "rates.json"]
    private = ["credentials.json", "prod.env.local", "server.key"]
    write(package, dict.fromkeys(kept + private, ""))
    write(home, {"shared.txt": "", ".aws/config": "", "settings": ""})
    (home / "app/.env").symlink_to("../settings")
    links = {"env.txt": "../.env", "aws": "../../.aws", "config": f"{home}/.aws/config"}
    for name, target in (links | {"shared.txt": f"{home}/shared.txt"}).items():
        (package / name).symlink_to(target)
    included, _, left_out = prepare(home, "import pkg").partition("these files may hold secrets")
    staged = marshal.loads((home / "stage/source").read_bytes())["files"]
    files = {name.removeprefix("pkg/") for name in staged if name.startswith("pkg/")}
    assert files == {*kept, "shared.txt"}
    listed = [f"  pkg/shared.txt -> {home}/shared.txt", "  pkg/rates.json"]
    assert included.splitlines()[1:] == listed
    assert all(f"  pkg/{name}" in left_out for name in [*private, *links])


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
    own = {path for path in inputs if path.is_relative_to(tmp_path / "app") and path.is_file()}
    assert own == {tmp_path / "app" / name for name in [*used, "pyproject.toml"]}
    assert tmp_path / "site-packages/fast/a.py" in inputs
    assert {"module.wit", "batch.wit", "_verdict.py"} <= {path.name for path in inputs}
    assert (stage / "wit/deps/batch/batch.wit").is_file()
    assert not list(stage.rglob("*.so"))
    plan = marshal.loads((stage / "source").read_bytes())
    assert plan["module"] == "shop.app"
    assert {"shop.lazy", "csv"} <= set(plan["preload"])


@pytest.mark.parametrize(
    ("source", "watched"),
    [
        ("", {"app", "src/app.py"}),
        ("import shop", {"shop", "shop/plugins", "shop/empty", "shop.py", "src/shop"}),
        ("try: import local\nexcept ImportError: pass", {"local", "local.py"}),
        ("from importlib import import_module", {".", "shop", "shop/plugins"}),
        ("import fast, csv", {"fast", "fast.py", "csv.py"}),
        ("try: open('rules.txt')\nexcept OSError: pass", {"rules.txt"}),
        ("import os\nos.path.exists('rules.txt')", {"rules.txt"}),
        ("import glob\nglob.glob('shop/empty/*')", {"shop/empty"}),
    ],
)
def test_the_inputs_cover_files_that_are_added_later(
    tmp_path: Path, source: str, watched: set[str]
) -> None:
    files = {"app.py": f"{source}\n{MODULE}", "shop/__init__.py": "", "shop/plugins/a.py": ""}
    files["shop/empty/.keep"] = ""
    result = run(tmp_path, files, "-c", PREPARE, "app.py", str(tmp_path / "stage"))
    assert result.returncode == 0, result.stderr
    others = {path for path in map(Path, result.stdout.splitlines()) if not path.is_file()}
    expected = {tmp_path / "app" / name for name in watched}
    assert expected <= others
    # A new test or output file must not cause a build.
    if "." not in watched:
        assert {path for path in others if path.exists()} <= expected


def install(tmp_path: Path, name: str, files: dict[str, str], origin: object = None) -> None:
    info = {"METADATA": f"Name: {name}\nVersion: 1\n", "RECORD": ",,\n".join([*files, ""])}
    if origin:
        info["direct_url.json"] = json.dumps(origin)
    write(tmp_path / "site-packages", files)
    write(tmp_path / f"site-packages/{name}-1.dist-info", info)


def prepare(tmp_path: Path, source: str, *dependencies: str) -> str:
    """Returns the errors."""
    manifest = f"project.dependencies = {json.dumps(dependencies)}"
    files = {"app.py": f"{source}\n{MODULE}", "pyproject.toml": manifest}
    return run(tmp_path, files, "-c", PREPARE, "app.py", str(tmp_path / "stage")).stderr


@pytest.mark.parametrize("module", ["hooked", "loaded", "space.removed"])
def test_an_installed_package_must_be_declared(tmp_path: Path, module: str) -> None:
    # As the .pth files of editable installations and of namespace packages do.
    startup = """\
import sys, loaded
from importlib.machinery import PathFinder
class Finder:
    def find_spec(name, path, target=None):
        return PathFinder.find_spec(name, loaded.__path__) if name == "hooked" else None
sys.meta_path.append(Finder)
"""
    files = {"loaded/__init__.py": "", "loaded/hooked.py": "", "space/removed.py": ""}
    install(tmp_path, "removed", files | {"sitecustomize.py": startup})
    install(tmp_path, "kept", {"space/kept.py": ""})
    assert "add it to `dependencies`" in prepare(tmp_path, f"import {module}", "kept")


def test_markers_are_evaluated_for_the_component(tmp_path: Path) -> None:
    for name in ("guest", "host"):
        install(tmp_path, name, {f"{name}.py": ""})
    guest = "guest; sys_platform == 'wasi' and python_version == '3.14'"
    source = "import sys, guest\nif sys.platform != 'wasi': import host"
    assert prepare(tmp_path, source, guest, "host; sys_platform != 'wasi'") == ""
    assert [path.name for path in (tmp_path / "stage/site-packages").glob("*.py")] == ["guest.py"]
    plan = json.loads((tmp_path / "stage/plan.json").read_text())
    assert "an environment marker excludes it" in plan["unavailable"]["host"]


@pytest.mark.parametrize(
    ("requirement", "origin", "error"),
    [
        ("absent>1; sys_platform == 'wasi'", None, 'Add "absent>1" to the dependency group'),
        ("lib>1; sys_platform == 'wasi'", None, "lib has version 1, but the component requires"),
        ("lib", {"url": "file:///lib", "dir_info": {"editable": True}}, "does not name"),
        ("lib @ file:///lib", {"url": "file:///lib", "dir_info": {}}, "installed as a copy"),
    ],
)
def test_an_installation_that_differs_from_the_manifest_is_rejected(
    tmp_path: Path, requirement: str, origin: object, error: str
) -> None:
    install(tmp_path, "lib", {"lib.py": ""}, origin)
    assert error in prepare(tmp_path, "", requirement)


def test_the_inputs_cover_the_directories_of_a_local_dependency(tmp_path: Path) -> None:
    local = tmp_path / "local"
    write(local, {"lib/__init__.py": "", "lib/empty/.keep": ""})
    origin = {"url": local.as_uri(), "dir_info": {"editable": True}}
    install(tmp_path, "lib", {"lib.pth": str(local)}, origin)
    manifest = 'project.dependencies = ["lib"]\ntool.uv.sources.lib.path = "../local"'
    files = {"app.py": f"import lib\n{MODULE}", "pyproject.toml": manifest}
    result = run(tmp_path, files, "-c", PREPARE, "app.py", str(tmp_path / "stage"))
    inputs = set(map(Path, result.stdout.splitlines()))
    assert {local, local / "lib/empty", local / "lib/__init__.py"} <= inputs, result.stderr


@pytest.mark.parametrize(
    ("name", "error"),
    [
        ("pydantic_core-1-cp314-cp314-wasi_0_0_0_wasm32", None),
        ("pydantic_core-2-cp314-cp314-wasi_0_0_0_wasm32", 'add "pydantic-core==2"'),
        ("pydantic_core-1-cp312-cp312-wasi_0_0_0_wasm32", "is not for Python 3.14 on WASI"),
        ("pydantic_core-1-cp314-cp314-pyodide_2026_0_wasm32", "is not for Python 3.14 on WASI"),
        ("other-1-cp314-cp314-wasi_0_0_0_wasm32", "which the project does not require"),
    ],
)
def test_a_wasi_wheel_replaces_a_dependency(tmp_path: Path, name: str, error: str | None) -> None:
    wheel = tmp_path / f"app/wasi-wheels/{name}.whl"
    wheel.parent.mkdir(parents=True)
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr("pydantic_core/_core.cpython-314-wasm32-wasi.so", "")
    result = run(tmp_path, {"app.py": MODULE}, "-c", PREPARE, "app.py", str(tmp_path / "stage"))
    if error:
        assert error in result.stderr
        return
    assert str(wheel) in result.stdout.splitlines()
    staged = (tmp_path / "stage/site-packages/pydantic_core").iterdir()
    assert [file.name for file in staged] == ["_core.cpython-314-wasm32-wasi.so"]
