/** The arguments and results of the client. Times are milliseconds since the Unix epoch. */

import { type Schema, parse, validate } from "./json.js";

/** Bytes, or text that is sent as UTF-8. */
export type Data = string | Uint8Array;

/** A position in each partition of a topic: its start or end, an offset, or an append time. */
export type Start = "earliest" | "latest" | number | Date;

/** The option that every call has. */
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

/** The broker's acknowledgment that a record is durable and readable. */
export interface Ack extends Position {
  /**
   * Whether the topic already had a record with the same idempotency key. The position is then that
   * of the existing record.
   */
  readonly duplicate: boolean;
  readonly appendTimeMs: number;
}

const UTF8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** A record that was read from a topic. */
export class StoredRecord implements Position {
  readonly topic: string;
  readonly partition: number;
  readonly offset: number;
  readonly key: Buffer | undefined;
  /** The record's value, or undefined for a tombstone. */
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

  /**
   * Parses the value as JSON. Throws if it is invalid or missing, or a `ValidationError` if it does
   * not match `schema`, which is a validator such as one of Zod or Valibot. An integer beyond 2^53
   * becomes a `bigint`.
   */
  json<T = unknown>(schema?: Schema<T>): T {
    return validate(parse(this.text()), schema);
  }

  /** Returns the value of the first header with this name, or undefined if there is none. */
  header(name: string): Buffer | undefined {
    return this.headers.find(([found]) => found === name)?.[1];
  }
}

/** The records that a subscription has not returned, although they may have matched. */
export interface Omitted {
  /** The number of offsets that retention removed before the group read them. */
  readonly removed: number;
  /** The number of records for which `where` cannot be decided, such as those that are not JSON. */
  readonly unevaluated: number;
  /** Why `where` cannot be decided for the first of those records. */
  readonly firstError: string | undefined;
}

/** The description of a topic. */
export interface Topic {
  readonly name: string;
  /**
   * The offsets of each partition: that of the first retained record, and the one that the next
   * record gets.
   */
  readonly partitions: readonly { readonly start: number; readonly end: number }[];
  readonly dedupeWindowMs: number | undefined;
  /** The number of corrections that repairs have written for the topic's records. */
  readonly corrections: number;
}

/** The version of a module or queue that a deploy has made active. */
export interface Deployed {
  readonly name: string;
  readonly version: number;
}

/** A value of a module's state, or an entry of a stream module's record key. */
export class StateValue {
  /** The lane that has the value: `TOPIC/PARTITION`, or for a stream module `lane NUMBER`. */
  declare readonly lane: string;
  declare readonly key: Buffer;
  /** The entry's name, or undefined if the value is not an entry of a record key. */
  declare readonly entry: string | undefined;
  declare readonly value: Buffer;
  /** The time at which the entry's timer fires or the entry expires, if it has one. */
  declare readonly dueMs: number | undefined;

  /** @internal */
  constructor(fields: object) {
    Object.assign(this, fields);
  }

  /**
   * Parses the value as JSON. Throws if it is invalid, or a `ValidationError` if it does not match
   * `schema`, which is a validator such as one of Zod or Valibot.
   */
  json<T = unknown>(schema?: Schema<T>): T {
    return validate(parse(UTF8.decode(this.value)), schema);
  }
}

/** A record that a module or queue has given up on, with the cause. */
export interface DeadLetter {
  /** The failed record's copy, with its position in the dead-letter topic. */
  readonly record: StoredRecord;
  readonly deployment: string;
  readonly status: "open" | "redriven" | "purged";
  /** The kind of failure, such as `rejected`, `retry` or `error`. */
  readonly reason: string;
  readonly detail: string;
  readonly attempts: number;
  /** The original position of the record that has failed. */
  readonly source: Position;
}

/** The result of a redrive or purge: the numbers of dead letters by what happened to them. */
export interface Marked {
  readonly changed: number;
  readonly alreadyClosed: number;
  /**
   * The number of dead letters that remain open, for example because their lane has no room now.
   * `logmill dlq redrive` shows why.
   */
  readonly stillOpen: number;
}

/** The numbers of state keys, outputs, HTTP requests and dead letters that a repair changes. */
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

/** The description of a replay, which runs a module over its past records again. */
export interface Replay {
  readonly id: number;
  /** The name of the deployment that is replayed. */
  readonly name: string;
  readonly mode: ReplayMode;
  /** The replay's state. A repair that is `ready` awaits its confirmation. */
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
  /** The reason why the replay has failed, if it has. */
  readonly reason: string | undefined;
  readonly records: number;
  readonly skipped: number;
  /** The number of records whose outcome differs from the recorded one. */
  readonly differences: number;
  /** The topics that the replay writes to. */
  readonly topics: readonly string[];
  readonly repair: RepairCounts | undefined;
  /** The names of the risks that confirming a repair must accept, such as `new-failures`. */
  readonly impacts: readonly string[];
  /** The tasks that a repair leaves for you to do. A repair with any ends as `incomplete`. */
  readonly incomplete: readonly string[];
  /**
   * The modules that have read the topics which a repair corrects. Each needs a repair of its own, from the
   * same time. `logmill replay --apply` does that for a whole pipeline.
   */
  readonly laterStages: readonly string[];
}

/** The progress of an erasure of record keys. */
export interface Erasure {
  readonly id: number;
  /**
   * From `hidden` on, nobody can read the keys' earlier records. With `removed`, their bytes have
   * left the broker's storage.
   */
  readonly phase: "hiding" | "hidden" | "removing" | "removed";
  /** The number of erased keys. */
  readonly keys: number;
  readonly createdMs: number;
  /**
   * The time by which the bytes are removed, in milliseconds since the Unix epoch, unless a repair
   * or a failure delays that.
   */
  readonly removedByMs: number;
  /** What the next phase waits for, if that is more than the broker's next full pass. */
  readonly waiting: string | undefined;
}

/** A topic from which keys are erased. */
export interface ErasedTopic {
  readonly name: string;
  /** Whether the broker derives the topic from a named one, as it does dead letters and timers. */
  readonly derived: boolean;
  /** The number of records with the keys. Only a preview counts them. */
  readonly records: number | undefined;
  /** Whether the topic is so large that `records` counts only among its newest records. */
  readonly partlyCounted: boolean;
}

/** A module from whose state keys are erased. */
export interface ErasedModule {
  readonly name: string;
  /** The number of entries and table rows under the keys. Only a preview counts them. */
  readonly entries: number | undefined;
  /** The number of pending timers under the keys. Only a preview counts them. */
  readonly timers: number | undefined;
  /** Whether the module has state that belongs to no record key. That state is not erased. */
  readonly sharedState: boolean;
}

/** A topic that an erased one feeds, and that keeps the keys or may keep them. */
export interface RemainingTopic {
  readonly name: string;
  /** The number of records with the keys that were found. */
  readonly records: number;
  /** Whether the topic may have more, since it could not be fully searched. */
  readonly partlyCounted: boolean;
}

/** What an erasure removes, and what it leaves. */
export interface ErasureReport {
  /**
   * Whether no topic that the named ones feed has the keys. It is false if there are
   * `remainingTopics`, or if they feed a topic that the token may not see.
   */
  readonly complete: boolean;
  /** The erasure, or `undefined` in a preview. */
  readonly erasure: Erasure | undefined;
  readonly topics: readonly ErasedTopic[];
  readonly modules: readonly ErasedModule[];
  /** The topics that exchange records with the named ones, and from which nothing is erased. */
  readonly missedTopics: readonly string[];
  /** The topics that the named ones feed, directly or not, and that have or may have the keys. */
  readonly remainingTopics: readonly RemainingTopic[];
  /** In a preview, the keys' unfinished work, such as "2 records that billing has not processed". */
  readonly unprocessed: readonly string[];
}
