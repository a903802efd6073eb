"""Follows the book's guide to testing in a new project: `python guide.py python`, or `ts`.

It writes the guide's files, and runs the tests of all three levels. `LOGMILL` names the program.
"""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[4]
# A code block after a sentence that ends with a file name and a colon.
FILE = re.compile(r"`([\w./]+\.\w+)`:\n\n```(\w+)\n(.*?)```", re.DOTALL)


def write_files(project: Path, language: str) -> None:
    guide = (ROOT / "broker/docs/guides/testing.md").read_text(encoding="utf-8")
    written = 0
    for name, block_language, text in FILE.findall(guide):
        if block_language not in (language, "toml", "json"):
            continue
        if name == "logmill.toml" and language == "ts":
            text = text.replace('entry = "app.py"', 'entry = "src/index.ts"')
        (project / name).write_text(text, encoding="utf-8")
        written += 1
    assert written >= 5, f"the guide has only {written} files"


def follow_guide(directory: Path, language: str) -> None:
    logmill = os.environ["LOGMILL"]
    project = directory / "invoices"
    subprocess.run([logmill, "module", "new", project, "--lang", language], check=True)
    write_files(project, language)

    def run(*command: str) -> None:
        subprocess.run(command, cwd=project, check=True)

    if language == "ts":
        run("npm", "install", "zod")
    run(logmill, "module", "test", ".", "--update")
    assert "duplicate" in (project / "expected.ndjson").read_text(encoding="utf-8")

    # Instead of installing the client in the project, these use the one that is being tested.
    if language == "python":
        run(".venv/bin/pytest", "test_app.py")
        run(sys.executable, "-m", "pytest", "-p", "logmill_client", "test_application.py")
    else:
        (project / "node_modules/@logmill/client").symlink_to(ROOT / "sdk/bindings/node")
        run("npm", "run", "typecheck")
        run("npm", "test")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        follow_guide(Path(temporary), sys.argv[1])
