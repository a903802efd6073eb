/** `Client`, the connection to a broker, and the options of its methods. */

import { threadId } from "node:worker_threads";

import { Cursor, Subscription } from "./cursor.js";
import { type Handle, addon, checked, encode, run, signalOf } from "./native.js";
import { Producer } from "./producer.js";
import {
  type Abortable,
  type Data,
  type DeadLetter,
  type Deployed,
  type Erasure,
  type ErasureReport,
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

/** The options of `Client.redrive`. */
export interface RedriveOptions extends Abortable {
  /**
   * The impacts that you accept. A dead letter that is older than its module's idempotency window
   * counts twice if its event was sent again, so it stays open without `probable-duplicates`.
   */
  accept?: readonly "probable-duplicates"[];
}

/** The options of `Client.previewErasure`. */
export interface PreviewErasureOptions extends Abortable {
  /** The topics to erase the keys from: names, or patterns such as `shop.*`. Each must match one. */
  topics: readonly string[];
}

/** The options of `Client.erase`. */
export interface EraseOptions extends PreviewErasureOptions {
  /** Confirms that the erasure is permanent. The call fails without it. */
  confirm: boolean;
  /**
   * Whether to erase the keys although they have unprocessed records, open dead letters or unsent
   * HTTP requests. Otherwise the call then fails with the code `not processed`.
   */
  dropUnprocessed?: boolean;
}

/** The options of `connect`. */
export interface ConnectOptions extends Abortable {
  /**
   * The broker to connect to: `quic://HOST:PORT`, a connection file or a data directory. Where UDP
   * is not available, it is the `https://` or `http://` URL of the broker's HTTP port. The
   * default is `LOGMILL_CONNECT`, or else the broker that `logmill dev` runs.
   */
  target?: string;
  /**
   * The access token. The default is `LOGMILL_TOKEN`, or else that of the connection file. If those
   * differ, the broker must be named, with `target` or `LOGMILL_CONNECT`.
   */
  token?: string;
  /**
   * The path of a PEM file with the trusted certificate authorities. The default is `LOGMILL_CA`.
   */
  ca?: string;
  /** The expected fingerprint of the broker's certificate. The default is `LOGMILL_FINGERPRINT`. */
  fingerprint?: string;
  /** The client's name in the broker's log. */
  name?: string;
  /** How long a request is retried after a lost connection; 30 s by default. */
  retryForMs?: number;
}

/** The options of `Client.createTopic`. */
export interface TopicOptions extends Abortable {
  /** The number of partitions; 1 by default. */
  partitions?: number;
  /** Within this time, the topic stores each idempotency key only once. */
  dedupeWindowMs?: number;
}

/** The options of `Client.createQueue`. */
export interface QueueOptions extends Abortable {
  /** The source topics, whose records the queue or module gets. */
  on: readonly string[];
  /** The position in the source topics at which a new queue or module starts. */
  start?: Start;
  /** The number of failed attempts after which a record becomes a dead letter. */
  maxAttempts?: number;
}

/** The options of `Client.producer`. */
export interface ProducerOptions extends Abortable {
  compression?: "none" | "lz4" | "zstd";
  /**
   * How long the producer resends records after a lost connection, without duplicates; 2 min by
   * default.
   */
  retryForMs?: number;
}

/** The options of `Client.subscribe`. The `signal` also applies to the iteration. */
export interface SubscribeOptions extends Abortable {
  /**
   * The consumer group to join. The members of a group divide the partitions, and resume at its
   * committed offsets. A record counts as processed once you request the next, or call `commit`.
   * Offsets are committed every second and on `close`.
   */
  group?: string;
  /** Turns off automatic commits, so that only `commit` commits the group's offsets. */
  manualCommit?: boolean;
  /** The only partition to read. By default, the subscription reads all. */
  partition?: number;
  /** The position at which to start reading; `earliest` by default. */
  start?: Start;
  /** The offset or append time before which the subscription ends. */
  end?: number | Date;
  /** Ends the subscription after the existing records, instead of waiting for new ones. */
  untilEnd?: boolean;
  /**
   * Reads the existing records as repairs have corrected them: replaced ones have their new content, and
   * retracted ones are left out. An added record comes where it would have been written, and has an ID of
   * at least 2^52 in place of an offset.
   */
  corrected?: boolean;
  /** A CEL expression that selects the records, such as `value.amount > 100`. */
  where?: string;
  /** The name of a filter module that selects the records. */
  filter?: string;
  /**
   * How long the subscription tries to resume after a lost connection. The default is forever, or 2
   * min with `untilEnd`.
   */
  retryForMs?: number;
}

/** The options of `Client.scanState`. */
export interface ScanOptions extends Abortable {
  /** Selects only the keys that begin with this prefix. */
  prefix?: Data;
  /**
   * Reads the values that a stream module has stored through `state`, instead of the entries of its
   * record keys.
   */
  unkeyed?: boolean;
}

/** The options of `Client.state`. */
export interface StateOptions extends Omit<ScanOptions, "prefix"> {
  /** Selects only the entry with this name. */
  entry?: string;
  /** Selects only the entries whose names begin with this prefix. */
  entryPrefix?: string;
  /**
   * A record that the module must have processed before its state is read. An `Ack` can be used.
   */
  processed?: Position;
  /** The longest time to wait for the record in `processed`; 10 s by default, and at most 30 s. */
  waitMs?: number;
}

/** The options of `Client.deploy`. A new version keeps the settings that are undefined. */
export interface DeployOptions extends Partial<QueueOptions> {
  /** The topics that the module may write to, each as `TOPIC` or `ALIAS=TOPIC`. */
  out?: readonly string[];
  config?: Readonly<Record<string, string>>;
  /** Whether each source has its own idempotency keys. Required to claim keys on several. */
  idempotencyKeys?: "per-topic" | "shared";
}

/** The options of `Client.replay`, which runs a module over its past records again. */
export interface ReplayOptions extends Abortable {
  /**
   * The kind of replay. A `dry-run`, the default, only compares the outcomes, and a `shadow` writes
   * them to separate topics. A `repair` changes nothing until it is confirmed.
   */
  mode?: ReplayMode;
  /** The position of the first record to replay; `earliest` by default. */
  start?: Start;
  /** The offset or append time at which the replay ends. */
  end?: number | Date;
  /** The version of the deployment to run; the active one by default. */
  version?: number;
  /** The most records to replay per second. */
  rate?: number;
  /**
   * The impacts that you accept in advance. With `missed-outputs`, a repair also repairs the failed
   * records whose outputs a reader would miss.
   */
  accept?: readonly string[];
  /** Handles each late record where it would have been if it had arrived on time. */
  admitLate?: boolean;
  /** Lets a repair send the safe HTTP calls that are new or have changed. */
  refetch?: boolean;
}

/** The options of `Client.confirmRepair`. */
export interface RepairOptions extends Abortable {
  /** The impacts that you accept. They must include all `impacts` of the repair. */
  accept?: readonly string[];
}

/** The options that `Client` converts itself, whichever method has them. */
type Options = Abortable & { start?: Start; end?: Start };

// Flush the producers and close the group members before the thread exits. A failure becomes an
// unhandled rejection.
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

  /** Creates a topic. */
  createTopic(name: string, options: TopicOptions = {}): Promise<Topic> {
    return this.#call("createTopic", { name }, options);
  }

  /** Describes a topic. */
  topic(name: string, options: Abortable = {}): Promise<Topic> {
    return this.#call("topic", { name }, options);
  }

  /** Creates a queue, or changes the settings of an existing one. */
  createQueue(name: string, options: QueueOptions): Promise<Deployed> {
    return this.#call("createQueue", { name }, options);
  }

  /** Opens a producer for a topic. */
  async producer(topic: string, options: ProducerOptions = {}): Promise<Producer> {
    return new Producer(await this.#call("producer", { topic }, options));
  }

  /** Subscribes to the records of a topic. */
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
    options: RedriveOptions = {},
  ): Promise<Marked> {
    return this.#call("redrive", { name, positions: positionsOf(name, letters) }, options);
  }

  /** Closes open dead letters. They stay readable as long as their sources retain the records. */
  async purge(
    name: string,
    letters: Iterable<DeadLetter>,
    options: Abortable = {},
  ): Promise<Marked> {
    return this.#call("purge", { name, positions: positionsOf(name, letters) }, options);
  }

  /**
   * Permanently erases one or more record keys from some topics, and from the state of the modules
   * that read those.
   *
   * When it resolves, nobody can read the keys' earlier records. Their bytes are removed later,
   * which `erasure` reports. Unless the result is `complete`, its `remainingTopics` keep the keys.
   */
  async erase(keys: Data | readonly Data[], options: EraseOptions): Promise<ErasureReport> {
    return this.#call("erase", { keys: bytesOf(keys) }, options);
  }

  /** Reports what `erase` would remove and what it would leave, and changes nothing. */
  async previewErasure(
    keys: Data | readonly Data[],
    options: PreviewErasureOptions,
  ): Promise<ErasureReport> {
    return this.#call("previewErasure", { keys: bytesOf(keys) }, options);
  }

  /** Returns the progress of an erasure. */
  erasure(id: number, options: Abortable = {}): Promise<Erasure> {
    return this.#call("erasure", { id }, options);
  }

  /** Starts a replay, which runs a module over its past records again. */
  replay(name: string, options: ReplayOptions = {}): Promise<Replay> {
    return this.#call("replay", { name }, options);
  }

  /** Waits until a replay has ended, is paused, or is a repair that awaits its confirmation. */
  waitForReplay(id: number, options: Abortable = {}): Promise<Replay> {
    return this.#call("waitForReplay", { id }, options);
  }

  /** Confirms a repair that is `ready`, and returns without waiting until it is applied. */
  confirmRepair(id: number, options: RepairOptions = {}): Promise<Replay> {
    return this.#call("confirmRepair", { id }, options);
  }

  cancelReplay(id: number, options: Abortable = {}): Promise<Replay> {
    return this.#call("cancelReplay", { id }, options);
  }

  /** Flushes the client's producers, leaves its consumer groups, and disconnects. */
  close(): Promise<void> {
    return run(this.#handle.call('"close"'));
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  /**
   * Makes a request with the `fields` and `options` as its arguments. The addon rejects options
   * that the method does not have.
   */
  async #call(method: string, fields: object, options: Options, data?: Data): Promise<any> {
    const { signal, start, end, ...others } = checked(options);
    const request = { ...others, ...fields, start: toPosition(start), end: toPosition(end) };
    return run(this.#handle.call(encode({ [method]: request }), data), signal);
  }
}

/** Converts one record key, or several, to the lists of their bytes, which JSON can carry. */
function bytesOf(keys: Data | readonly Data[]): number[][] {
  const several: readonly unknown[] = Array.isArray(keys) ? keys : [keys];
  return several.map((key) => {
    if (typeof key === "string") return [...Buffer.from(key)];
    if (key instanceof Uint8Array) return [...key];
    throw new TypeError(`a key must be a string or a Uint8Array, got ${key}`);
  });
}

/** Formats a position as the addon parses it: a name, an offset, or `@` and a time. */
function toPosition(position: Start | undefined): string | undefined {
  return position instanceof Date ? `@${position.toISOString()}` : position?.toString();
}

/**
 * Returns the partition and offset of each dead letter. Throws if one is not of the deployment
 * `name`.
 */
function positionsOf(name: string, letters: Iterable<DeadLetter>): [number, number][] {
  return Array.from(letters, ({ deployment, record }) => {
    if (deployment !== name)
      throw new TypeError(`a dead letter belongs to ${deployment}, not to ${name}`);
    return [record.partition, record.offset];
  });
}
