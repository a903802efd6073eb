"""The pytest fixtures `logmill_broker` and `logmill_options`. pytest loads this module by itself
once the package is installed.
"""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from .testing import Broker, BrokerError, start_broker


@pytest.fixture
def logmill_options() -> dict[str, Any]:
    """The arguments of `start_broker` for `logmill_broker`: `project`, `env`, `variables` and
    `program`. Define a fixture of this name to set them.
    """
    return {}


@pytest.fixture
def logmill_broker(
    request: "pytest.FixtureRequest", logmill_options: dict[str, Any]
) -> Iterator[Broker]:
    """A temporary broker with a project, for one test.

    The project defaults to the nearest directory with a `logmill.toml`, from the test's file
    upward. During the test, `LOGMILL_CONNECT` points to this broker, so `connect()` finds it.
    """
    options = dict(logmill_options)
    if "project" not in options:
        options["project"] = _nearest_project(request.path)

    with ExitStack() as stack:
        try:
            broker = stack.enter_context(start_broker(**options))
        except BrokerError as error:
            # The traceback would hide the message, which is about the project.
            raise pytest.fail.Exception(str(error), pytrace=False) from None
        stack.enter_context(pytest.MonkeyPatch.context()).setenv("LOGMILL_CONNECT", broker.target)
        yield broker


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item, call: "pytest.CallInfo[None]") -> None:
    """Adds the report of each broker among a test's fixtures to the output of a failed test."""
    if call.when != "call" or call.excinfo is None:
        return
    fixtures = getattr(item, "funcargs", {}).values()
    for broker in {fixture for fixture in fixtures if isinstance(fixture, Broker)}:
        item.add_report_section("call", "logmill", broker.report())


def _nearest_project(test_file: Path) -> Path:
    for directory in test_file.parents:
        if (directory / "logmill.toml").is_file():
            return directory
    pytest.fail(
        f"there is no logmill.toml in {test_file.parent} or above it; "
        'define a fixture logmill_options that returns {"project": DIRECTORY}',
        pytrace=False,
    )
