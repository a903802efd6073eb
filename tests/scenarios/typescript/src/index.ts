/** The conformance module: runs the commands in each record. `../../README.md` specifies them. */

import {
  AsOfJoin,
  Calendar,
  CallError,
  Codec,
  Collecting,
  Due,
  Hopping,
  IntervalJoin,
  InvalidRecord,
  type Late,
  ListState,
  MapKey,
  MapState,
  Message,
  type Output,
  type Pair,
  type Period,
  type Schema,
  Sessions,
  StreamModule,
  Table,
  type TimeDomain,
  type Timer,
  Tumbling,
  type Unmatched,
  ValueState,
  Verdict,
  type Window,
  clock,
  http,
  idempotency,
  keyed,
  log,
  random,
  state,
} from "@logmill/module";
import moment from "moment-timezone";

// The default codec would read a value that is not JSON as a string, instead of failing.
const count = new ValueState("count", { codec: Codec.json<number>() });
const note = new ValueState<string>("note", { ttl: { domain: "processing", ms: 10_000 } });
const alarm = new ValueState<string>("alarm");
const scores = new MapState<number, number>("scores", { key: MapKey.integer });
const seen = new MapState<string, string>("seen", { ttl: { domain: "event", ms: 10_000 } });
const lists: Record<string, ListState<string>> = {
  list: new ListState("list"),
  recent: new ListState("recent", { ttl: { domain: "event", ms: 10_000 } }),
};
const periods = new ValueState<string>("periods");
const decoder = new TextDecoder();

/** The value of a record for the command `total`. A library would slow down the module's build. */
const Order: Schema<{ lines: { cents: number }[] }> = {
  "~standard": {
    validate(value: any) {
      const lines = value?.lines;
      if (!Array.isArray(lines))
        return { issues: [{ path: ["lines"], message: "expected an array" }] };
      const index = lines.findIndex((line) => !Number.isInteger(line?.cents));
      if (index < 0) return { value };
      return { issues: [{ path: ["lines", index, "cents"], message: "expected an integer" }] };
    },
  },
};

/** A name and its arguments. */
type Command = [name: string, ...args: any[]];

type FetchArguments = [name: string, method: string, path: string, body: string, safe?: boolean];

/** A verdict, an answer, or neither. */
type Effect = Verdict | string | void;

export default class Conformance extends StreamModule {
  calls = 0;
  late = this.config.get("late") as Late | undefined;
  sizeMs = (this.config.number("seconds") ?? 10) * 1000;
  windows = {
    tumbling: new Tumbling("tumbling", { sizeMs: this.sizeMs, reduce, late: this.late }),
    wall: new Tumbling("wall", { sizeMs: 10_000, reduce, domain: "processing" }),
    hopping: new Hopping("hopping", { sizeMs: 10_000, slideMs: 5000, reduce, late: this.late }),
    session: new Sessions("session", { gapMs: 10_000, reduce, late: this.late }),
  };
  collecting: Collecting<string>[] = [
    Collecting.tumbling("all-tumbling", { sizeMs: 10_000, late: this.late }),
    Collecting.hopping("all-hopping", { sizeMs: 10_000, slideMs: 4000, late: this.late }),
    Collecting.sessions("all-session", { gapMs: 10_000, late: this.late }),
    Collecting.calendar("all-day", {
      period: "day",
      zone: "Europe/Berlin",
      zones: moment.tz,
      late: this.late,
    }),
  ];
  join = new IntervalJoin("join", { beforeMs: 2000, afterMs: 5000, late: this.late, emit });
  outer = new IntervalJoin("outer", {
    beforeMs: 2000,
    afterMs: 5000,
    late: this.late,
    emit,
    unmatched,
  });
  asOf = new AsOfJoin("as-of", { late: this.late, emit, unmatched });

  handle(message: Message): Promise<Verdict> {
    this.calls++;
    const header = message.headerText("commands");
    return this.run(header === undefined ? message.json() : JSON.parse(header), message);
  }

  override onTimer(timer: Timer): Verdict | Promise<Verdict> {
    if (keyed.get("broken")?.length === 0) return Verdict.deadLetter("broken");
    for (const owner of [this.join, this.outer, this.asOf, ...Object.values(lists)]) {
      if (owner.owns(timer)) return owner.resume(timer);
    }
    const collecting = this.collecting.find((windows) => windows.owns(timer));
    if (collecting) return collecting.close(timer, (window) => closed(timer, window));
    if (timer.owner === "calendar") return closed(timer, calendar().close(timer));
    if (alarm.owns(timer)) return report(timer, alarm.fired(timer));
    const window = Object.values(this.windows)
      .find((windows) => windows.owns(timer))
      ?.close(timer);
    if (!window) return this.run(JSON.parse(timer.text()), timer);
    return closed(timer, window);
  }

  async run(commands: Command[], input: Message | Timer): Promise<Verdict> {
    const verdicts = [];
    const answers = [];
    for (const command of commands) {
      const effect = await this.command(command, input);
      if (typeof effect === "string") answers.push(effect);
      else if (effect?.kind === "done") verdicts.push(effect);
      else if (effect) return effect;
    }
    if (answers.length > 0) verdicts.push(report(input, answers.join("; ")));
    return Verdict.all(...verdicts);
  }

  async command([name, a, b, c, d, e]: Command, input: Message | Timer): Promise<Effect> {
    switch (name) {
      case "until":
        return input.attempt < a ? this.command(b, input) : undefined;
      case "repeat":
        for (let count = 0; count < a; count++) await this.command(b, input);
        return;
      case "try":
        return this.command(a, input).catch(() => "caught");
      case "log":
        return log.info(a);
      case "entropy":
        return void random.bytes(a);
      case "fail":
        throw new Error(a);
      case "invalid":
        throw new InvalidRecord(a);
      case "total": {
        const { lines } = record(input).json(Order);
        return String(lines.reduce((sum, line) => sum + line.cents, 0));
      }
      case "retry":
        return Verdict.retry(a, { afterMs: b });
      case "dead-letter":
        return Verdict.deadLetter(a);
      case "drop":
        return Verdict.drop(a);
      case "emit":
        return Verdict.done({
          topic: a ?? undefined,
          value: b,
          headers: c ?? undefined,
          ...outputFields(d ?? {}),
        });
      case "pad":
        return Verdict.done({ topic: "out", ...padding(a, b) });
      case "echo":
        return echo(record(input));
      case "describe":
        return describe(record(input));
      case "is-last":
        return String(input.isLastAttempt);
      case "header":
        return orNone(record(input).headerText(a));
      case "config":
        return orNone(this.config.get(a));
      case "now":
        return String(clock.nowMs());
      case "processing-time":
        return String(keyed.processingTimeMs());
      case "event-time":
        return String(keyed.eventTimeMs());
      case "watermark":
        return String(keyed.watermarkMs());
      case "claim":
        return claim(a);
      case "http":
        return http.send(a, this.url(b), { headers: [["x-test", "yes"], ...(d ?? [])], body: c });
      case "fetch":
        return this.fetch([a, b, c, d, e], input).catch(describeCallError);
      case "fetch-or-fail":
        return this.fetch([a, b, c, d, e], input);
      case "tumbling":
      case "wall":
      case "hopping":
      case "session":
        return this.windows[name].add(a);
      case "left":
      case "right":
        return this.join[name](record(input), a);
      case "outer.left":
        return this.outer.left(record(input), a);
      case "outer.right":
        return this.outer.right(record(input), a);
      case "as-of.left":
        return this.asOf.left(record(input), a);
      case "as-of.right":
        return this.asOf.right(record(input), a);
      case "calendar":
        periods.set(a);
        return calendar().add(b);
      case "collect":
        return this.collecting.find((windows) => windows.name === a)!.add(b);
      case "random":
        return `${Date.now()} ${crypto.randomUUID()} ${Math.random()}`;
      case "calls":
        return String(this.calls);
      default:
        return stateCommand([name, a, b, c, d]);
    }
  }

  async fetch(
    [name, method, path, body, safe]: FetchArguments,
    input: Message | Timer,
  ): Promise<string> {
    const response = await http.fetch(name, method, this.url(path), {
      headers: { "x-test": name },
      body: body === "ATTEMPT" ? String(input.attempt) : body,
      safe,
    });
    const answer = `${response.status} ${response.text()}`;
    const note = response.header("x-note");
    return note === undefined ? answer : `${answer} ${note}`;
  }

  url(path: string): string {
    return path.startsWith("/") ? this.config.require("url") + path : path;
  }
}

function stateCommand([name, a, b, c, d]: Command): Effect {
  switch (name) {
    case "state.get":
      return orNone(state.getText(a));
    case "state.set":
      return state.set(a, b);
    case "state.delete":
      return state.delete(a);
    case "get":
      return text(keyed.get(a));
    case "set":
      return keyed.set(a, b);
    case "delete":
      return keyed.delete(a);
    case "expire":
      return keyed.set(a, b, Due.expiry(c, after(c, d)));
    case "timer":
      return keyed.set(a, JSON.stringify(b), Due.timer(c, after(c, d)));
    case "scan":
      return list(
        keyed.scan(a, { after: b ?? undefined, max: c }),
        (entry) => `${entry.name}=${text(entry.value)}`,
      );
    case "names":
      return list(keyed.entries(a), (entry) => entry.name);
    case "table":
      return orNone(new Table(a, { codec: Codec.text }).get(b));
    case "count.add":
      return String(count.update((sum = 0) => sum + a));
    case "count.text":
      return new ValueState("count", { codec: Codec.text }).get() ?? "none";
    case "count.delete":
      return count.delete();
    case "note.get":
      return orNone(note.get());
    case "note.set":
      return note.set(a);
    case "alarm.set":
      return alarm.set(a, Due.timer("processing", after("processing", b)));
    case "scores.set":
      return scores.set(a, b);
    case "scores.delete":
      return scores.delete(a);
    case "scores.range":
      return list(scores.entries({ gte: a, lt: b }), (pair) => pair.join("="));
    case "list.push":
      return lists[a]!.push(b);
    case "list.keep":
      return lists[a]!.keepLast(b);
    case "list.clear":
      return lists[a]!.clear();
    case "list.read":
      return summary(lists[a]!);
    case "list.length":
      return String(lists[a]!.length);
    case "seen.add":
      return String(seen.setIfAbsent(a, "yes"));
    default:
      throw new Error(`unknown command "${name}"`);
  }
}

function emit({ key, left, right, leftTimeMs, rightTimeMs, isLate }: Pair<string, string>) {
  const value = `${left}@${leftTimeMs} ${right}@${rightTimeMs}${mark(isLate)}`;
  return right === "skip" ? undefined : { topic: "out", key, value };
}

function unmatched({ key, left, leftTimeMs, isLate }: Unmatched<string>): Output {
  return { topic: "out", key, value: `${left}@${leftTimeMs} none${mark(isLate)}` };
}

function calendar(): Calendar<number> {
  const [period, zone] = periods.get()!.split(" ") as [Period, string];
  return new Calendar("calendar", { period, zone, zones: moment.tz, reduce });
}

function closed(timer: Timer, window: Window<number | Iterable<string>>): Verdict {
  const value = typeof window.value === "number" ? window.value : summary(window.value);
  return report(timer, `${window.startMs}..${window.endMs} ${value}${mark(window.isLate)}`);
}

function summary(values: Iterable<string>): string {
  const items = [...values];
  return items.length > 100 ? String(items.length) : list(items, String);
}

function record(input: Message | Timer): Message {
  if (input instanceof Message) return input;
  throw new Error("the command needs a record");
}

function echo({ key, value, headers }: Message): Verdict {
  return Verdict.done({
    topic: "out",
    key,
    value,
    headers: headers.filter(([name]) => name !== "commands"),
  });
}

function outputFields(fields: Record<string, any>): Output {
  return {
    createTimeMs: fields.create_time,
    deliverAtMs: fields.deliver_at,
    ttlMs: fields.ttl_ms,
    idempotencyKey: fields.idempotency_key,
  };
}

function describeCallError(error: unknown): string {
  if (!(error instanceof CallError)) throw error;
  return `failed ${orNone(error.status)} ${error.mayHaveArrived}`;
}

function padding(part: string, size: number): Output {
  if (part === "value") return { value: new Uint8Array(size) };
  return { headers: part === "name" ? [["h".repeat(size), ""]] : Array(size).fill(["h", ""]) };
}

function describe(message: Message): string {
  const { topic, partition, offset, attempt, createTimeMs, appendTimeMs } = message;
  const numbers = [attempt, createTimeMs, appendTimeMs, message.firstFailedTimeMs];
  return `${topic}/${partition}/${offset} ${numbers.map(orNone).join(" ")}`;
}

function claim(key: string): string {
  const claim = idempotency.claimKey(key);
  return claim.isFirst
    ? "first"
    : `seen ${claim.seen.topic}/${claim.seen.partition}/${claim.seen.offset}`;
}

function after(domain: TimeDomain, ms: number): number {
  return (domain === "event" ? keyed.eventTimeMs() : keyed.processingTimeMs()) + ms;
}

function reduce(a: number, b: number): number {
  return a + b;
}

function report({ key }: Message | Timer, value: string): Verdict {
  return Verdict.done({ topic: "out", key, value });
}

function orNone(value: string | number | undefined): string {
  return String(value ?? "none");
}

function text(bytes: Uint8Array | undefined): string {
  return orNone(bytes && decoder.decode(bytes));
}

function list<T>(items: Iterable<T>, show: (item: T) => string): string {
  return `[${Array.from(items, show).join(" ")}]`;
}

function mark(isLate: boolean): string {
  return isLate ? " late" : "";
}
