/**
 * Finds the work that a broker has not finished, in the output of `logmill status -o json`.
 *
 * `logmill_client/_pending.py` of the Python client has the same rules.
 */

/** The parts of a broker's status that tests use. */
export interface Status {
  deployments: Deployment[];
}

interface Deployment {
  name: string;
  world: string;
  state: string;
  reason: string | null;
  digest: string | null;
  sources: string[];
  settings: { out: { topic: string }[]; stream?: { event_time?: string } };
  lanes: Lane[];
  stream_lanes?: StreamLane[];
  requests?: {
    waiting: number;
    reason?: string;
    calls?: { waiting: number; oldest?: { last_error?: string } };
  };
  sessions?: number;
  open_dead_letters: number;
}

interface Lane {
  topic: string;
  partition: number;
  cursor: number;
  lag: number;
  parked: number;
  in_flight: number;
  waiting: string | null;
}

interface StreamLane {
  lane: number;
  watermark?: number;
  next_event_timer?: number;
  timer_lag_ms: number;
  table_lag: number;
}

/** Describes the unfinished work of all deployments except `ignore`, in one line each. */
export function pendingWork(status: Status, ignore: readonly string[]): string[] {
  const lines = [];
  for (const deployment of status.deployments) {
    if (ignore.includes(deployment.name)) continue;
    const work = [
      ...pendingRecords(deployment),
      ...pendingRequests(deployment),
      ...pendingStreamWork(deployment, status),
    ];
    if (work.length === 0) continue;

    if (deployment.state !== "running") {
      work.push(withReason(`it is ${deployment.state}`, deployment.reason));
    }
    if (deployment.world === "queue" && !deployment.sessions) {
      work.push("no worker is connected; start one, or list this queue in `ignore`");
    }
    lines.push(`${deployment.name}: ${work.join("; ")}`);
  }
  return lines;
}

/**
 * Returns the cursors of all deployments except `ignore`, as text. They move with each record that
 * a deployment finishes.
 */
export function positions(status: Status, ignore: readonly string[]): string {
  const awaited = status.deployments.filter(({ name }) => !ignore.includes(name));
  return JSON.stringify(awaited.map(({ name, lanes }) => [name, lanes.map((lane) => lane.cursor)]));
}

function pendingRecords(deployment: Deployment): string[] {
  const work = [];
  for (const lane of deployment.lanes) {
    const count = Math.max(lane.lag, lane.parked, lane.in_flight);
    if (count === 0) continue;
    let text = `lag ${count} in ${lane.topic}/${lane.partition}`;
    if (lane.parked > 0) text += `, ${lane.parked} parked`;
    work.push(withReason(text, lane.waiting));
  }
  return work;
}

function pendingRequests({ requests }: Deployment): string[] {
  if (requests === undefined) return [];
  const count = requests.waiting + (requests.calls?.waiting ?? 0);
  if (count === 0) return [];
  const reason = requests.reason ?? requests.calls?.oldest?.last_error;
  return [withReason(`waiting HTTP requests ${count}`, reason)];
}

function pendingStreamWork(deployment: Deployment, status: Status): string[] {
  const upstream = upstreamWatermark(deployment, status);
  const work = [];
  for (const lane of deployment.stream_lanes ?? []) {
    // A lane does not count such a timer as due until it has copied the upstream watermark.
    const isDueUpstream = lane.next_event_timer !== undefined && lane.next_event_timer < upstream;
    if (lane.timer_lag_ms > 0 || isDueUpstream) work.push(`due timers in lane ${lane.lane}`);
    if (lane.table_lag > 0) work.push(`table lag ${lane.table_lag} in lane ${lane.lane}`);
  }
  return work;
}

/**
 * Returns the lowest watermark of the modules that a stream module follows with
 * `event_time = "upstream"`, or 0 if it follows none.
 */
function upstreamWatermark(deployment: Deployment, status: Status): number {
  if (deployment.settings.stream?.event_time !== "upstream") return 0;
  const watermarks = [];
  for (const writer of status.deployments) {
    if (writer.settings.out.some(({ topic }) => deployment.sources.includes(topic))) {
      watermarks.push(lowest((writer.stream_lanes ?? []).map((lane) => lane.watermark ?? 0)));
    }
  }
  return lowest(watermarks);
}

/** Returns the lowest of the watermarks, or 0 if there are none. */
function lowest(watermarks: number[]): number {
  return watermarks.length === 0 ? 0 : Math.min(...watermarks);
}

function withReason(text: string, reason: string | null | undefined): string {
  return reason ? `${text} (${reason})` : text;
}
