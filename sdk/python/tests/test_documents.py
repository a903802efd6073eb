"""Checks the types of the code in the README and in the book, and runs its tests."""

import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[3]
BLOCK = re.compile(r"(<!-- file: .* -->\n)?```python\n((?s:.*?))```")


def write_samples(directory: Path) -> None:
    """The README is one file. In the book, so is each block that imports the SDK, and its `app` is
    the block before it. A block with a `file` directive is left to the test of its page.
    """
    readme = BLOCK.findall((ROOT / "sdk/python/README.md").read_text(encoding="utf-8"))
    (directory / "test_readme.py").write_text("\n".join(code for _, code in readme), "utf-8")
    for page in (ROOT / "broker/docs").rglob("*.md"):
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
    assert list(tmp_path.glob("test_guides_modules_*.py"))
    for command in (["mypy", "--strict", "."], ["pytest", "-q", "-W", "error"]):
        subprocess.run([sys.executable, "-m", *command], cwd=tmp_path, check=True)
