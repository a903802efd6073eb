"""The logic of `languages/python/payments.py` on Quix Streams: `quix_app.py CONNECTION_FILE TASK RECORDS`.

Before it starts and after its last commit, it prints a line and waits for one. Its state is in the working directory.
"""

import itertools
import json
import pathlib
import sys

from quixstreams import Application
from quixstreams.dataframe.windows import Sum
from quixstreams.kafka import ConnectionConfig

connection, task, records = json.loads(pathlib.Path(sys.argv[1]).read_text()), sys.argv[2], int(sys.argv[3])
numbers = itertools.count(1)


def stop_after_last(_topic, _partition, _offset):
    if next(numbers) == records:
        app.stop()


def paid(payment, order):
    return {"payment": payment["id"], "order": order["id"]}


app = Application(
    broker_address=ConnectionConfig(
        bootstrap_servers=connection["kafka"],
        security_protocol="sasl_plaintext",
        sasl_mechanism="PLAIN",
        sasl_username="token",
        sasl_password=connection["token"],
    ),
    consumer_group="quix",
    processing_guarantee="exactly-once",
    auto_offset_reset="earliest",
    loglevel="WARNING",
    on_message_processed=stop_after_last,
)
payments = app.dataframe(app.topic("payments"))
if task == "join":
    results = payments.join_interval(app.dataframe(app.topic("orders")), on_merge=paid, backward_ms=1000, grace_ms=4000)
else:
    results = payments.tumbling_window(60_000, grace_ms=4000).agg(value=Sum("cents")).final()
results.to_topic(app.topic("out"))
input("ready\n")
app.run()
input("done\n")
