"""Compares the Python and Node.js clients with Kafka's, on records of 1 KiB against one broker.

    sdk/package clients target/clients
    target/tools/python/bin/pip install --force-reinstall target/clients/*.whl
    target/tools/python/bin/python tests/benches/clients.py target/release/logmill

It needs `tests/tools/install` first. Each client produces durably and idempotently to one partition, and then
consumes those records. The clients take turns, and each round gives one ratio of their rates.
"""

import json
import pathlib
import statistics
import subprocess
import sys

from harness import BENCHES, Setup, row, setting, verify

RECORDS = setting("RECORDS", 200_000)
ROUNDS = setting("ROUNDS", 5)
PYTHON = [sys.executable, BENCHES / "workloads/client_rates.py"]
NODE = ["node", BENCHES / "workloads/client_rates.mjs"]
PAIRS = [("Python ÷ confluent-kafka", PYTHON), ("Node.js ÷ KafkaJS", NODE)]


def rates(setup, script, client):
    """Records per second, by phase."""
    with setup.serve() as broker:
        broker.run("topic", "create", "t", "--partitions", 1)
        command = [*script, client, broker.connection["kafka"], str(RECORDS), broker.connection["token"]]
        done = subprocess.run(command, env=broker.environment, check=True, stdout=subprocess.PIPE)
    result = json.loads(done.stdout)
    verify("bytes consumed", result.pop("bytes"), RECORDS * 1024)
    return {phase: RECORDS / seconds for phase, seconds in result.items()}


def main():
    setup = Setup(pathlib.Path(sys.argv[1]).resolve())
    row("", "", "Logmill's, records/s", "Kafka's", "ratio")
    row("---", "---", "---:", "---:", "---:")
    for title, script in PAIRS:
        rounds = [[rates(setup, script, client) for client in ("logmill", "kafka")] for _ in range(ROUNDS)]
        for phase in "produce", "consume":
            ours, theirs = ([each[side][phase] for each in rounds] for side in (0, 1))
            ratios = sorted(one / other for one, other in zip(ours, theirs))
            ratio = f"{statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})"
            row(title, phase, *(f"{statistics.median(side):,.0f}" for side in (ours, theirs)), ratio)


if __name__ == "__main__":
    main()
