"""Checks the types of the code in the README and in the book, and runs its tests."""

import inspect
import re
import subprocess
import sys
from pathlib import Path

import logmill
import logmill.testing

ROOT = Path(__file__).parents[3]
BLOCK = re.compile(r"(<!-- file: .* -->\n)?```python\n((?s:.*?))```")


def write_samples(directory: Path) -> None:
    """Each block that imports the SDK is a file, and its `app` is the block before it. A block with
    a `file` directive is left to the test of its page.
    """
    readmes = [ROOT / "README.md", ROOT / "sdk/python/README.md"]
    for page in [*readmes, *(ROOT / "broker/docs").rglob("*.md")]:
        text = page.read_text(encoding="utf-8")
        prefix = re.sub(r"\W", "_", f"test_{page.parent.name}_{page.stem}")
        previous = "app"
        for block in BLOCK.finditer(text):
            if block[1] or not re.search(r"^(from|import) logmill\b", block[2], re.MULTILINE):
                continue
            line = text.count("\n", 0, block.start()) + 1
            code = block[2].replace("from app import", f"from {previous} import")
            previous = f"{prefix}_{line}"
            (directory / f"{previous}.py").write_text(code, "utf-8")


def test_the_samples_pass_mypy_and_their_tests(tmp_path: Path) -> None:
    write_samples(tmp_path)
    for page in ("python_README", "guides_modules", "reference_module_sdk"):
        assert list(tmp_path.glob(f"test_{page}_*.py"))
    for command in (["mypy", "--strict", "."], ["pytest", "-q", "-W", "error"]):
        subprocess.run([sys.executable, "-m", *command], cwd=tmp_path, check=True)


def test_the_api_reference_has_each_exported_name() -> None:
    manual = (ROOT / "broker/docs/reference/module-sdk.md").read_text(encoding="utf-8")
    section = manual.split("\n## API reference\n")[1].split("\n## ")[0]
    tabs = "\n".join(re.findall(r'<div data-tab="Python">(.*?)</div>', section, re.DOTALL))
    listed = set(re.findall(r"\w+", " ".join(re.findall(r"`(.+?)`", tabs))))
    exports = [
        (name, getattr(package, name))
        for package in (logmill, logmill.testing)
        for name in package.__all__
    ]
    names = {name for name, _ in exports}
    for _, value in exports:
        if inspect.ismodule(value):
            names.update(value.__all__)
        elif not issubclass(value, BaseException):
            names.update(name for name in vars(value) if not name.startswith("_"))
    # The manual states once that each time has a twin in milliseconds.
    assert {name.removesuffix("_ms") for name in names} - listed == set()
