/** The connection to a broker. */

import { threadId } from "node:worker_threads";

import { Cursor, Subscription } from "./cursor.js";
import { type Handle, addon, checked, encode, run, signalOf } from "./native.js";
import { Producer } from "./producer.js";
import {
  type Abortable,
  type Data,
  type DeadLetter,
  type Deployed,
  type Marked,
  type Position,
  type Replay,
  type ReplayMode,
  type Start,
  StateValue,
  StoredRecord,
  type Topic,
} from "./types.js";
import { Worker, type WorkerOptions } from "./worker.js";

export interface ConnectOptions extends Abortable {
  /**
   * `quic://HOST:PORT`, a connection file or a data directory. By default `LOGMILL_CONNECT`, or else the
   * broker that `logmill dev` runs.
   */
  target?: string;
  /** By default that of the connection file, or else `LOGMILL_TOKEN`. */
  token?: string;
  /** The path of a PEM file with the trusted authorities; by default `LOGMILL_CA`. */
  ca?: string;
  /** That of the broker's certificate; by default `LOGMILL_FINGERPRINT`. */
  fingerprint?: string;
  /** The client's name in the broker's log. */
  name?: string;
  /** How long a request is retried after a lost connection; 30 s by default. */
  retryForMs?: number;
}

export interface TopicOptions extends Abortable {
  /** 1 by default. */
  partitions?: number;
  /** Within this time, the topic stores each idempotency key only once. */
  dedupeWindowMs?: number;
}

export interface QueueOptions extends Abortable {
  /** The topics whose records it delivers. */
  on: readonly string[];
  start?: Start;
  maxAttempts?: number;
}

export interface ProducerOptions extends Abortable {
  compression?: "none" | "lz4" | "zstd";
  /** How long it resends records after a lost connection, without duplicates; 2 min by default. */
  retryForMs?: number;
}

/** The `signal` also applies to the iteration. */
export interface SubscribeOptions extends Abortable {
  /**
   * The members of a group divide the partitions, and resume at its committed offsets. A record counts
   * as processed once you request the next, or call `commit`. Offsets are committed every second and on
   * `close`.
   */
  group?: string;
  /** Only `commit` commits offsets. */
  manualCommit?: boolean;
  partition?: number;
  /** `earliest` by default. */
  start?: Start;
  /** The offset or append time before which it stops. */
  end?: number | Date;
  /** It does not wait for new records. */
  untilEnd?: boolean;
  /**
   * Reads the existing records as repairs have corrected them: replaced ones have their new content, and
   * retracted ones are left out. An added record comes where it would have been written, and has an ID of
   * at least 2^52 in place of an offset.
   */
  corrected?: boolean;
  /** A CEL expression, such as `value.amount > 100`. */
  where?: string;
  /** The name of a filter module. */
  filter?: string;
  /** How long it tries to resume after a lost connection; forever, or 2 min with `untilEnd`. */
  retryForMs?: number;
}

export interface ScanOptions extends Abortable {
  /** Only the keys that begin with this. */
  prefix?: Data;
  /** A stream module's values of the `state` interface, instead of its entries. */
  unkeyed?: boolean;
}

export interface StateOptions extends Omit<ScanOptions, "prefix"> {
  /** Only the entry with this name. */
  entry?: string;
  /** Only the entries whose names begin with this. */
  entryPrefix?: string;
  /** First wait until the module has processed this record, such as that of an ack. */
  processed?: Position;
  /** How long to wait for that; 10 s by default, and at most 30 s. */
  waitMs?: number;
}

/** A new version keeps the settings that are undefined. */
export interface DeployOptions extends Partial<QueueOptions> {
  /** The topics that it may write to, each as `TOPIC` or `ALIAS=TOPIC`. */
  out?: readonly string[];
  config?: Readonly<Record<string, string>>;
}

export interface ReplayOptions extends Abortable {
  /**
   * A `dry-run`, the default, only compares the outcomes, and a `shadow` writes them to separate topics.
   * A `repair` changes nothing until it is confirmed.
   */
  mode?: ReplayMode;
  /** `earliest` by default. */
  start?: Start;
  end?: number | Date;
  /** The active version by default. */
  version?: number;
  /** Records per second. */
  rate?: number;
  /** With `missed-outputs`, a repair also repairs the failed records whose outputs a reader would miss. */
  accept?: readonly string[];
  /** Each late record is handled where it would have been on time. */
  admitLate?: boolean;
  /** A repair sends the safe HTTP calls that are new or have changed. */
  refetch?: boolean;
}

export interface RepairOptions extends Abortable {
  /** The impacts that you accept. They must include all `impacts` of the repair. */
  accept?: readonly string[];
}

type Options = Abortable & { start?: Start; end?: Start };

// A failure is an unhandled rejection.
process.on("beforeExit", () => void run(addon.finishAll(threadId)));

/** Connects to a broker. */
export async function connect(options: ConnectOptions = {}): Promise<Client> {
  const { signal, name = "logmill-node", ...others } = checked(options);
  const request = encode({ ...others, name, scope: threadId });
  return new Client(await run(addon.connect(request), signal));
}

/** A connection to a broker, which reconnects when needed. Each method may reject with a `LogmillError`. */
export class Client {
  readonly #handle: Handle;

  /** @internal */
  constructor(handle: Handle) {
    this.#handle = handle;
  }

  createTopic(name: string, options: TopicOptions = {}): Promise<Topic> {
    return this.#call("createTopic", { name }, options);
  }

  /** Describes a topic. */
  topic(name: string, options: Abortable = {}): Promise<Topic> {
    return this.#call("topic", { name }, options);
  }

  /** Creates a queue, or changes it. */
  createQueue(name: string, options: QueueOptions): Promise<Deployed> {
    return this.#call("createQueue", { name }, options);
  }

  /** Opens a producer. */
  async producer(topic: string, options: ProducerOptions = {}): Promise<Producer> {
    return new Producer(await this.#call("producer", { topic }, options));
  }

  /** Reads a topic. */
  async subscribe(topic: string, options: SubscribeOptions = {}): Promise<Subscription> {
    const handle = await this.#call("subscribe", { topic }, options);
    return new Subscription(handle, options.signal);
  }

  /** Creates a worker for a queue. */
  worker(queue: string, options: WorkerOptions = {}): Worker {
    return new Worker(() => this.#call("worker", { queue }, options as object));
  }

  /**
   * Returns the value of a key in each lane of a module that has it. For a stream module, it returns the
   * entries of a record key.
   */
  async state(
    name: string,
    key: Data,
    { processed, ...options }: StateOptions = {},
  ): Promise<StateValue[]> {
    if (key == null) throw new TypeError("the key is missing; scanState reads all keys");
    const record = processed && {
      topic: processed.topic,
      partition: processed.partition,
      offset: processed.offset,
    };
    const values: object[] = await this.#call("state", { name, processed: record }, options, key);
    return values.map((fields) => new StateValue(fields));
  }

  /** Iterates over a module's state. The result is not a snapshot. */
  async scanState(
    name: string,
    { prefix, ...options }: ScanOptions = {},
  ): Promise<Cursor<StateValue>> {
    const handle = await this.#call("state", { name, scan: true }, options, prefix);
    return new Cursor(handle, (fields) => new StateValue(fields), options.signal);
  }

  /** Uploads a module, such as one from `logmill module build`, and returns its digest. */
  async upload(component: Uint8Array, options: Abortable = {}): Promise<string> {
    return run(this.#handle.call('"upload"', component), signalOf(options));
  }

  /** Deploys an uploaded module. */
  deploy(name: string, digest: string, options: DeployOptions = {}): Promise<Deployed> {
    return this.#call("deploy", { name, digest }, options);
  }

  /** Iterates over the dead letters that a module or queue has now, including closed ones. */
  async deadLetters(name: string, options: Abortable = {}): Promise<Cursor<DeadLetter>> {
    const convert = (fields: any): DeadLetter => ({
      ...fields,
      record: new StoredRecord(fields.record),
    });
    return new Cursor(await this.#call("deadLetters", { name }, options), convert, options.signal);
  }

  /** Sends open dead letters back to their module or queue. */
  async redrive(
    name: string,
    letters: Iterable<DeadLetter>,
    options: Abortable = {},
  ): Promise<Marked> {
    return this.#call("redrive", { name, positions: positionsOf(name, letters) }, options);
  }

  /** Closes open dead letters. Their records stay in the dead-letter topic. */
  async purge(
    name: string,
    letters: Iterable<DeadLetter>,
    options: Abortable = {},
  ): Promise<Marked> {
    return this.#call("purge", { name, positions: positionsOf(name, letters) }, options);
  }

  /** Starts to run a module's records through it again. */
  replay(name: string, options: ReplayOptions = {}): Promise<Replay> {
    return this.#call("replay", { name }, options);
  }

  /** Waits until a replay has ended, is paused, or is a repair that awaits its confirmation. */
  waitForReplay(id: number, options: Abortable = {}): Promise<Replay> {
    return this.#call("waitForReplay", { id }, options);
  }

  /** Starts to apply a repair. */
  confirmRepair(id: number, options: RepairOptions = {}): Promise<Replay> {
    return this.#call("confirmRepair", { id }, options);
  }

  cancelReplay(id: number, options: Abortable = {}): Promise<Replay> {
    return this.#call("cancelReplay", { id }, options);
  }

  /** Flushes the producers, leaves the groups, and disconnects. */
  close(): Promise<void> {
    return run(this.#handle.call('"close"'));
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  /** The addon rejects options that the method does not have. */
  async #call(method: string, fields: object, options: Options, data?: Data): Promise<any> {
    const { signal, start, end, ...others } = checked(options);
    const request = { ...others, ...fields, start: toPosition(start), end: toPosition(end) };
    return run(this.#handle.call(encode({ [method]: request }), data), signal);
  }
}

function toPosition(position: Start | undefined): string | undefined {
  return position instanceof Date ? `@${position.toISOString()}` : position?.toString();
}

function positionsOf(name: string, letters: Iterable<DeadLetter>): [number, number][] {
  return Array.from(letters, ({ deployment, record }) => {
    if (deployment !== name)
      throw new TypeError(`a dead letter belongs to ${deployment}, not to ${name}`);
    return [record.partition, record.offset];
  });
}
