"""Measures the seconds from an edit of a Python or TypeScript module to its effect, in `module test` and in `dev`.

    python3 tests/benches/edits.py target/release/logmill

The modules are the templates of a consumer. The machine must be idle.
"""

import pathlib
import statistics
import subprocess
import sys
import time

from harness import ENVIRONMENT, TEMPLATES, Process, row, run, scratch, setting, until

ROUNDS = setting("ROUNDS", 5)
PROGRAM = pathlib.Path(sys.argv[1]).resolve()


def timed_edits(file, name, wait_for):
    """Changes the text of the output. Returns the median and range of the time until `wait_for` has seen it."""
    source, seconds = file.read_text(), []
    for index in range(ROUNDS):
        mark = f"{name}{index}"
        began = time.monotonic()
        file.write_text(source.replace("greeting}, ", f"greeting}}, {mark} "))
        wait_for(mark)
        seconds.append(time.monotonic() - began)
    file.write_text(source)
    return f"{statistics.median(seconds):.1f} ({min(seconds):.1f} to {max(seconds):.1f})"


def measure(project, file):
    def test(mark):
        run(PROGRAM, "module", "test", project, "--update")
        assert mark in (project / "expected.ndjson").read_text()

    def is_output(mark):
        environment = {**ENVIRONMENT, "LOGMILL_CONNECT": connection}
        run(PROGRAM, "produce", "m.in", "Ada", environment=environment)
        return mark in str(run(PROGRAM, "consume", "m.out", environment=environment))

    began = time.monotonic()
    test("Ada")
    first, tested = time.monotonic() - began, timed_edits(file, "test", test)
    connection = project / ".logmill/connection.json"
    with Process([PROGRAM, "dev", "--free-ports", "."], cwd=project, env=ENVIRONMENT, stdout=subprocess.DEVNULL):
        until("the broker", connection.exists)
        until("the module", lambda: run(PROGRAM, "module", "ls", environment={**ENVIRONMENT, "LOGMILL_CONNECT": connection}))
        return f"{first:.0f}", tested, timed_edits(file, "dev", lambda mark: until(mark, lambda: is_output(mark), 0.1))


row("", "first build", "`module test`", "`dev`")
row("---", "---:", "---:", "---:")
for language in "Python", "TypeScript":
    lang, _, entry = TEMPLATES[language.lower()]
    with scratch() as directory:
        run(PROGRAM, "module", "new", directory / "m", "--lang", lang)
        row(language, *measure(directory / "m", directory / "m" / entry))
