"""Builds `probe/` once, and runs it in the real engine. Select it with `pytest -m component`."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from native import add_native_dependency

pytestmark = pytest.mark.component

PROBE = Path(__file__).parent / "probe"


def position(code: str) -> str:
    """Returns how a failure names the only line of `probe.py` that contains `code`."""
    lines = (PROBE / "probe.py").read_text().splitlines()
    [number] = [number for number, line in enumerate(lines, start=1) if code in line]
    return f"(probe.py:{number})"


VALUES = {
    "echo": "echo",
    "RULES": "read at import",
    "ACCESS": "[True, False, False]",
    "use('datetime').datetime.strptime('31 Jan 2030', '%d %b %Y')": "2030-01-31 00:00:00",
    "'é'.encode('cp1252'), 'あ'.encode('shift_jis'), 'é.de'.encode('idna')": (
        r"(b'\xe9', b'\x82\xa0', b'xn--9ca.de')"
    ),
    "use('datetime').datetime(2030, 7, 1, tzinfo=use('zoneinfo').ZoneInfo('Europe/Paris'))": (
        "2030-07-01 00:00:00+02:00"
    ),
    "'Asia/Tokyo' in use('zoneinfo').available_timezones()": "True",
    "next(use('csv').reader(['a,\"b,c\"']))": "['a', 'b,c']",
    "use('decimal').Decimal('0.1') * 3": "0.3",
    "use('hmac').new(b'key', b'', 'sha256').hexdigest()[:8]": "5d5d1395",
    "use('email').message_from_string('To: ada\\n\\nhi')['to']": "ada",
    "use('xml.etree.ElementTree').fromstring('<a>b</a>').text": "b",
    "use('gzip').decompress(use('gzip').compress(b'a'))": "b'a'",
    "use('packaging.version').Version('1.02')": "1.2",
    "use('importlib.metadata').distribution('packaging').name": "packaging",
    "use('importlib.resources').files('plugins').joinpath('data.txt').read_text()": (
        "read in a call"
    ),
    "[each.name for each in use('pkgutil').iter_modules(use('plugins').__path__)]": "['noisy']",
    # More blocks of each size than the allocator keeps, and sizes beyond those that it keeps.
    "all(each.count(n) == size for size in range(600) "
    "for n, each in enumerate([bytes([n]) * size for n in range(70)]))": "True",
    "use('tiny.native').__doc__": "from a WASI wheel",
    "use('lzma').FORMAT_XZ": "1",
    "caught(lambda: use('bz2').compress(b''))[:63]": (
        "NotImplementedError: bz2 is not available in a module; use zlib"
    ),
    "sys.flags.hash_randomization": "0",
    "use('time').time_ns() // 10**6 == clock.now_ms()": "True",
    "use('random').seed(1) or use('random').random()": "0.13436424411240122",
    "print('printed', end=''), logging.debug('logged'), log.info('\\ud800')": "(None, None, None)",
    r"sys.stdout.buffer.write(b'\xff\n\xc3')": "3",
    "http.post('https://example.com', headers={'a': 'b'}, json=[1])": "None",
}
# With OVERSIZED, these are the ten failures that `module test` prints.
ERRORS = {
    "{}['cents']": "KeyError: 'cents' " + position("eval("),
    "recurse()": "RecursionError: maximum recursion depth exceeded " + position("    recurse()"),
    "leave()": "SystemExit: 3 " + position("sys.exit(3)"),
    "wrap({})": "ValueError: invalid order " + position("raise ValueError"),
    "json.decode('[' * 100_000)": "DecodeError: invalid JSON",
    "Output(key=1)": "TypeError: key must be str or bytes, got int " + position("eval("),
    "Drop('\\ud800')": "UnicodeEncodeError",
    "Verdict()": "TypeError: the result of handle must be Done, Retry, DeadLetter or Drop",
    "use('_time_machine')": "ModuleNotFoundError: time-machine needs the native extension",
}
OVERSIZED = "state.set('k' * 2000, '')"
# `module test` fails if a new instance has other results than one that has handled records.
RANDOM = [
    "use('plugins.noisy').NUMBERS, use('random').random(), use('random').gauss(0, 1), "
    "use('random').Random().random(), use('secrets').token_hex(), "
    "next(use('tempfile')._get_candidate_names()), "
    "[getattr(use('uuid'), f'uuid{version}')() for version in (1, 4, 6, 7)]"
] * 3


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> list[dict[str, Any]]:
    program = os.environ.get("LOGMILL") or shutil.which("logmill")
    assert program, "set LOGMILL to the path of the logmill program"
    project = tmp_path_factory.mktemp("probe")
    build = [sys.executable, "-m", "logmill.build", "probe.py", "--out", str(project / "m.wasm")]
    source = shutil.copytree(PROBE, project / "source")
    installed = add_native_dependency(source)
    subprocess.run(build, cwd=source, env={**os.environ, "PYTHONPATH": str(installed)}, check=True)
    (project / "logmill.toml").write_text(
        'name = "probe"\nworld = "consumer"\ncomponent = "m.wasm"\n'
        'input = { file = "input.ndjson", topic = "in", value = "/code" }\n'
        '[deploy]\non = ["in"]\nout = ["out"]\nmax_attempts = 1\nallow_http = ["example.com"]\n'
        '[expect]\nfile = "expected.ndjson"\n'
    )
    lines = [json.dumps({"code": code}) + "\n" for code in [*VALUES, *ERRORS, OVERSIZED, *RANDOM]]
    (project / "input.ndjson").write_text("".join(lines))
    test = [program, "module", "test", str(project), "--update"]
    run = subprocess.run(test, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert run.returncode == 0, run.stdout
    expected = list(map(json.loads, (project / "expected.ndjson").read_bytes().splitlines()))
    # The expected results omit source positions and details, which the command prints.
    for line, failure in re.findall(r"line (\d+): an attempt failed:\n +(.*)", run.stdout):
        expected[int(line) - 1]["failure"] = failure
    return expected


@pytest.mark.parametrize(("index", "code"), list(enumerate(VALUES)))
def test_an_expression_has_its_value(results: list[dict[str, Any]], index: int, code: str) -> None:
    assert results[index]["attempts"] == [{"verdict": "done"}]
    assert results[index]["outputs"][0]["value"] == VALUES[code]


@pytest.mark.parametrize(("index", "code"), list(enumerate(ERRORS, len(VALUES))))
def test_an_exception_is_no_trap(results: list[dict[str, Any]], index: int, code: str) -> None:
    assert results[index]["failure"].startswith(f"error: {ERRORS[code]}")
    assert ".py" not in results[index]["attempts"][0]["reason"]


def test_a_limit_does_not_name_the_interpreter(results: list[dict[str, Any]]) -> None:
    failure = results[len(VALUES) + len(ERRORS)]["failure"]
    assert failure == "state-limit: uses a state key of 2000 bytes, at most 1024 are allowed"


def test_each_record_has_its_own_random_numbers(results: list[dict[str, Any]]) -> None:
    values = {result["outputs"][0]["value"] for result in results[-len(RANDOM) :]}
    assert len(values) == len(RANDOM)
