/** The arguments and results of the client. Times are milliseconds since 1970. */

/** Bytes, or text that is sent as UTF-8. */
export type Data = string | Uint8Array;

/** A position in each partition: an end, an offset, or an append time. */
export type Start = "earliest" | "latest" | number | Date;

export interface Abortable {
  /** Cancels the call, which then rejects with the signal's reason. */
  signal?: AbortSignal;
}

/** The position of a record. */
export interface Position {
  readonly topic: string;
  readonly partition: number;
  readonly offset: number;
}

/** A record is durable and readable. */
export interface Ack extends Position {
  /** Whether its idempotency key exists. The position is then that of the existing record. */
  readonly duplicate: boolean;
  readonly appendTimeMs: number;
}

const UTF8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** A stored record. */
export class StoredRecord implements Position {
  readonly topic: string;
  readonly partition: number;
  readonly offset: number;
  readonly key: Buffer | undefined;
  /** Undefined in a tombstone. */
  readonly value: Buffer | undefined;
  readonly headers: readonly (readonly [name: string, value: Buffer])[];
  readonly createTimeMs: number;
  readonly appendTimeMs: number;

  /** @internal */
  constructor(fields: any[]) {
    [
      this.topic,
      this.partition,
      this.offset,
      this.key,
      this.value,
      this.headers,
      this.createTimeMs,
      this.appendTimeMs,
    ] = fields;
  }

  /** Decodes the value as UTF-8. Throws if it is invalid or missing. */
  text(): string {
    if (this.value === undefined) throw new TypeError("the record has no value");
    return UTF8.decode(this.value);
  }

  /** Parses the value as JSON. Throws if it is invalid or missing. */
  json(): unknown {
    return JSON.parse(this.text());
  }

  /** The value of the first header with this name. */
  header(name: string): Buffer | undefined {
    return this.headers.find(([found]) => found === name)?.[1];
  }
}

/** The records that a subscription has not returned, although they may have matched. */
export interface Omitted {
  /** The number of offsets that retention removed before the group read them. */
  readonly removed: number;
  /** The number of records on which `where` failed, for example because they lack a field. */
  readonly unevaluated: number;
  /** The error for the first of those. */
  readonly firstError: string | undefined;
}

export interface Topic {
  readonly name: string;
  /** For each, the offset of the first retained record, and the one that the next record gets. */
  readonly partitions: readonly { readonly start: number; readonly end: number }[];
  readonly dedupeWindowMs: number | undefined;
  /** The number of corrections that repairs have written for its records. */
  readonly corrections: number;
}

export interface Deployed {
  readonly name: string;
  readonly version: number;
}

/** A value of a module's state, or an entry of a stream module's record key. */
export class StateValue {
  /** `TOPIC/PARTITION`, or for a stream module `lane NUMBER`. */
  declare readonly lane: string;
  declare readonly key: Buffer;
  /** The name of an entry. */
  declare readonly entry: string | undefined;
  declare readonly value: Buffer;
  /** When an entry fires or expires. */
  declare readonly dueMs: number | undefined;

  /** @internal */
  constructor(fields: object) {
    Object.assign(this, fields);
  }

  /** Parses the value as JSON. Throws if it is invalid. */
  json(): unknown {
    return JSON.parse(UTF8.decode(this.value));
  }
}

export interface DeadLetter {
  /** At its position in the dead-letter topic. */
  readonly record: StoredRecord;
  readonly deployment: string;
  readonly status: "open" | "redriven" | "purged";
  /** Such as `rejected`, `retry` or `error`. */
  readonly reason: string;
  readonly detail: string;
  readonly attempts: number;
  /** The record that has failed. */
  readonly source: Position;
}

/** The numbers of dead letters by their result in a redrive or purge. */
export interface Marked {
  readonly changed: number;
  readonly alreadyClosed: number;
  /** For example because their lane has no room now. `logmill dlq redrive` shows why. */
  readonly stillOpen: number;
}

/** What a repair changes. */
export interface RepairCounts {
  readonly keysAdded: number;
  readonly keysChanged: number;
  readonly keysRemoved: number;
  readonly outputsAdded: number;
  readonly outputsRetracted: number;
  readonly requestsAdded: number;
  readonly requestsRetracted: number;
  readonly deadLettersClosed: number;
  readonly newFailures: number;
}

export type ReplayMode = "dry-run" | "shadow" | "repair";

export interface Replay {
  readonly id: number;
  /** The deployment. */
  readonly name: string;
  readonly mode: ReplayMode;
  /** A repair that is `ready` awaits its confirmation. */
  readonly state:
    | "running"
    | "paused"
    | "ready"
    | "applying"
    | "done"
    | "incomplete"
    | "previewed"
    | "canceled"
    | "failed";
  /** Why it has failed. */
  readonly reason: string | undefined;
  readonly records: number;
  readonly skipped: number;
  /** The number of records whose outcome differs from the recorded one. */
  readonly differences: number;
  /** The topics that it writes to. */
  readonly topics: readonly string[];
  readonly repair: RepairCounts | undefined;
  /** The names of the risks that confirming a repair must accept, such as `new-failures`. */
  readonly impacts: readonly string[];
  /** What a repair leaves for you to do. A repair with any ends as `incomplete`. */
  readonly incomplete: readonly string[];
  /**
   * The modules that have read the topics which a repair corrects. Each needs a repair of its own, from the
   * same time. `logmill replay --apply` does that for a whole pipeline.
   */
  readonly laterStages: readonly string[];
}
