"""Finds the work that a broker has not finished, in the output of `logmill status -o json`.

`src/pending.ts` of the Node.js client has the same rules.
"""

from collections.abc import Collection
from typing import Any

Json = dict[str, Any]


def pending_work(status: Json, ignore: Collection[str]) -> list[str]:
    """Describes the unfinished work of all deployments except `ignore`, in one line each."""
    lines = []
    for deployment in status["deployments"]:
        if deployment["name"] in ignore:
            continue
        work = [
            *_pending_records(deployment),
            *_pending_requests(deployment),
            *_pending_stream_work(deployment, status),
        ]
        if work and deployment["state"] != "running":
            work.append(_with_reason(f"it is {deployment['state']}", deployment["reason"]))
        if work and deployment["world"] == "queue" and not deployment.get("sessions"):
            work.append("no worker is connected; start one, or list this queue in `ignore`")
        if work:
            lines.append(f"{deployment['name']}: {'; '.join(work)}")
    return lines


def positions(status: Json, ignore: Collection[str]) -> list[object]:
    """Returns the cursors of all deployments except `ignore`. They move with each record that a
    deployment finishes.
    """
    return [
        (deployment["name"], [lane["cursor"] for lane in deployment["lanes"]])
        for deployment in status["deployments"]
        if deployment["name"] not in ignore
    ]


def _pending_records(deployment: Json) -> list[str]:
    work = []
    for lane in deployment["lanes"]:
        count = max(lane["lag"], lane["parked"], lane["in_flight"])
        if count == 0:
            continue
        text = f"lag {count} in {lane['topic']}/{lane['partition']}"
        if lane["parked"]:
            text += f", {lane['parked']} parked"
        work.append(_with_reason(text, lane["waiting"]))
    return work


def _pending_requests(deployment: Json) -> list[str]:
    requests = deployment.get("requests")
    if requests is None:
        return []
    calls = requests.get("calls", {})
    count = requests["waiting"] + calls.get("waiting", 0)
    if count == 0:
        return []
    reason = requests.get("reason") or calls.get("oldest", {}).get("last_error")
    return [_with_reason(f"waiting HTTP requests {count}", reason)]


def _pending_stream_work(deployment: Json, status: Json) -> list[str]:
    upstream = _upstream_watermark(deployment, status)
    work = []
    for lane in deployment.get("stream_lanes", []):
        next_timer = lane.get("next_event_timer")
        # A lane does not count such a timer as due until it has copied the upstream watermark.
        is_due_upstream = next_timer is not None and next_timer < upstream
        if lane["timer_lag_ms"] or is_due_upstream:
            work.append(f"due timers in lane {lane['lane']}")
        if lane["table_lag"]:
            work.append(f"table lag {lane['table_lag']} in lane {lane['lane']}")
    return work


def _upstream_watermark(deployment: Json, status: Json) -> int:
    """Returns the lowest watermark of the modules that a stream module follows with
    `event_time = "upstream"`, or 0 if it follows none.
    """
    if deployment["settings"].get("stream", {}).get("event_time") != "upstream":
        return 0
    watermarks = []
    for writer in status["deployments"]:
        if any(output["topic"] in deployment["sources"] for output in writer["settings"]["out"]):
            lanes = writer.get("stream_lanes", [])
            watermarks.append(min((lane.get("watermark", 0) for lane in lanes), default=0))
    return min(watermarks, default=0)


def _with_reason(text: str, reason: str | None) -> str:
    return f"{text} ({reason})" if reason else text
