"""Runs the tests of the Python projects elsewhere in the repository, and checks their types."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
KINDS = ("consumer", "stream", "router", "filter")
PROJECTS = [
    *(f"broker/cli/templates/python/{kind}" for kind in KINDS),
    "examples/llm-enrichment",
    "examples/python-scorer",
    "examples/schemas/python",
    "tests/scenarios/python",
]


@pytest.mark.parametrize("project", PROJECTS)
def test_a_project_passes_its_tests(project: str) -> None:
    command = [sys.executable, "-B", "-m", "pytest", "-q", "-W", "error", "-p", "no:cacheprovider"]
    subprocess.run(command, cwd=ROOT / project, check=True)


def test_the_projects_pass_mypy(tmp_path: Path) -> None:
    # One at a time, since their modules have the same names.
    for project in [*PROJECTS, "tests/benches/languages/python"]:
        command = [sys.executable, "-m", "mypy", "--strict", "--cache-dir", str(tmp_path), "."]
        subprocess.run(command, cwd=ROOT / project, check=True)
