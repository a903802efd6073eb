/**
 * A stream module's raw state: the entries of the current record key, and the clocks of its lane.
 *
 * An *entry* is a name and a value. It belongs to the key of the record or timer that is being
 * handled. It may have a *due time*, at which it expires or fires as a timer. A *lane* is the share
 * of a deployment's keys that is processed in one sequence; each has its own clocks.
 */

import { type Bytes, type Data, checkData, toBytes, toText, tryText } from "../bytes.js";
import { checkChoice, checkFields, checkInteger, checkString, mismatch } from "../check.js";
import { streamHost } from "../host.js";

/** The clock that a due time refers to: the processing time or the watermark. */
export type TimeDomain = "processing" | "event";

const DOMAINS = ["processing", "event"] as const;

export function checkDomain(domain: TimeDomain): TimeDomain {
  return checkChoice("a time domain", domain, DOMAINS);
}

/**
 * The due time of a state entry. Once its clock is later than `atMs`, the entry is removed, before
 * the next record is handled.
 */
export interface Due {
  readonly domain: TimeDomain;
  /** The last millisecond in which the entry exists, since the Unix epoch. */
  readonly atMs: number;
  /** Whether the removed entry is passed to `onTimer`. Otherwise it just expires. */
  readonly isTimer: boolean;
}

export function checkDue({ domain, atMs, isTimer }: Due): Due {
  if (typeof isTimer !== "boolean") throw mismatch("isTimer of a due time", "a boolean", isTimer);
  if (domain !== "event" && domain !== "processing") checkDomain(domain);
  return { domain, atMs: checkInteger("a due time", atMs), isTimer };
}

/** Creates due times. */
export const Due = {
  /**
   * Creates the due time of a timer. A timer that sets itself again on the same clock must choose a
   * later time.
   */
  timer(domain: TimeDomain, atMs: number): Due {
    return { domain, atMs, isTimer: true };
  },

  /** Creates a due time at which the entry expires: it is removed without a call of the module. */
  expiry(domain: TimeDomain, atMs: number): Due {
    return { domain, atMs, isTimer: false };
  },
};

/** An entry of a stream module's state: a named value that belongs to one record key. */
export interface Entry {
  readonly name: string;
  readonly value: Bytes;
}

/** A timer that has fired: a state entry whose due time has passed, as passed to `onTimer`. */
export class Timer {
  /** The record key that the entry belonged to. */
  readonly key: Bytes;
  readonly name: string;
  readonly value: Bytes;
  readonly domain: TimeDomain;
  /** The due time, in milliseconds since the Unix epoch. */
  readonly atMs: number;
  /** The number of the current attempt at this timer, starting at 1. */
  readonly attempt: number;
  /** Whether the deployment's attempts are used up if this one fails. */
  readonly isLastAttempt: boolean;

  constructor(init: {
    key: Data;
    name: string;
    value: Data;
    domain: TimeDomain;
    atMs: number;
    attempt?: number;
    isLastAttempt?: boolean;
  }) {
    this.key = toBytes("a key", init.key);
    this.name = init.name;
    this.value = toBytes("a value", init.value);
    this.domain = init.domain;
    this.atMs = init.atMs;
    this.attempt = init.attempt ?? 1;
    this.isLastAttempt = init.isLastAttempt ?? false;
  }

  /**
   * The name of the state, window or join that set the timer: the part of the timer's name before
   * the first `/`.
   */
  get owner(): string {
    return this.name.split("/", 1)[0]!;
  }

  /** Returns the key as text; undefined if it is not UTF-8. */
  keyText(): string | undefined {
    return tryText(this.key);
  }

  /** Returns the value as text. Throws if it is not UTF-8. */
  text(): string {
    return toText("the value", this.value);
  }
}

/** The most entries that a `scan` returns. */
export const SCAN_ENTRIES_MAX = 1000;
/**
 * The number of entries in the first page of an iteration. Later pages are larger, so that a short
 * range reads little past its end and a long one needs few scans.
 */
const FIRST_PAGE = 8;
/** The name of this feature in the error for a module that cannot use it. */
export const ENTRIES = "the entries of a key";

/**
 * The entries of the current key, shared by all source topics. Changes are committed with the verdict
 * done. Without a key, an access fails the attempt as `missing-key`. It fails as `state-limit` if the
 * key has more than 4 KiB, a name more than 1 KiB, a value more than 1 MiB, or the changes of one call
 * more than 2 MiB. Times are milliseconds since the Unix epoch.
 */
export const keyed = {
  /**
   * Returns the value of an entry, including changes of this call, or undefined if there is no such
   * entry.
   */
  get(name: string): Bytes | undefined {
    return streamHost(ENTRIES).get(checkString("a name", name));
  },

  /**
   * Creates or replaces an entry, together with its due time. Without one, the entry stays until it
   * is deleted.
   */
  set(name: string, value: Data, due?: Due): void {
    const checked = due === undefined ? due : checkDue(due);
    streamHost(ENTRIES).set(checkString("a name", name), checkData("a value", value), checked);
  },

  /** Removes an entry. If the entry is a timer, this cancels it. */
  delete(name: string): void {
    streamHost(ENTRIES).delete(checkString("a name", name));
  },

  /**
   * Returns one page of entries, sorted by name: those whose names begin with `prefix` and are
   * greater than `after`. A page has at most `max` entries, at most 1,000, and about 1 MiB. An
   * empty page is the end.
   */
  scan(
    prefix = "",
    options: { after?: string | undefined; max?: number | undefined } = {},
  ): Entry[] {
    checkFields("the options of a scan", options, ["after", "max"]);
    const { after, max = SCAN_ENTRIES_MAX } = options;
    return scan(prefix, after, max);
  },

  /**
   * Iterates over all entries that `scan` would return, page by page. A change to an entry that the
   * iterator has not reached may or may not be seen.
   */
  *entries(prefix = "", options: { after?: string | undefined } = {}): Generator<Entry, void> {
    checkFields("the options of entries", options, ["after"]);
    const cursor = new Cursor(prefix, options.after);
    for (let entry; (entry = cursor.next());) yield entry;
  },

  /**
   * Returns the event time of the record, the due time of an event-time timer, or the watermark for
   * any other timer. In a deployment without `event_time`, this is the processing time.
   */
  eventTimeMs(): number {
    return streamHost("event time").eventTimeMs();
  },

  /**
   * Returns the lane's watermark: records with an earlier event time are late. In a deployment
   * without `event_time`, this is the processing time.
   */
  watermarkMs(): number {
    return streamHost("the watermark").watermarkMs();
  },

  /**
   * Returns the append time of the lane's oldest unread record, or the wall clock if there is none.
   * Compute timeouts from it: unlike `Date.now()`, it stays with the records during a backlog.
   */
  processingTimeMs(): number {
    return streamHost("processing time").processingTimeMs();
  },
};

function scan(prefix: string, after: string | undefined, max: number): Entry[] {
  return streamHost(ENTRIES).scan(
    checkString("a prefix", prefix),
    after === undefined ? after : checkString("after", after),
    Math.min(checkInteger("max", max, 1), SCAN_ENTRIES_MAX),
  );
}

/**
 * An iterator over the entries with a prefix, which reads them page by page. It costs a fraction of
 * a generator.
 */
export class Cursor {
  readonly #prefix: string;
  #page: Entry[];
  #max = FIRST_PAGE;
  #index = 0;

  constructor(prefix: string, after: string | undefined) {
    this.#prefix = prefix;
    this.#page = scan(prefix, after, FIRST_PAGE);
  }

  /** Returns the next entry, or undefined at the end. */
  next(): Entry | undefined {
    const page = this.#page;
    if (this.#index < page.length) return page[this.#index++];
    if (isLastPage(page, this.#max)) return undefined;
    this.#max = Math.min(this.#max * 4, SCAN_ENTRIES_MAX);
    this.#page = scan(this.#prefix, page[page.length - 1]!.name, this.#max);
    this.#index = 0;
    return this.next();
  }
}

/**
 * Returns whether a page is certainly the last of its scan, which saves scanning for an empty one.
 * That is so if it has fewer than `max` entries, and is far below the broker's limit in bytes. The
 * margin of 16 KiB covers the record's key, which the broker may count for each entry.
 */
function isLastPage(page: Entry[], max: number): boolean {
  if (page.length >= max) return false;
  let bytes = 0;
  for (let index = 0; index < page.length; index++) {
    bytes += page[index]!.name.length + page[index]!.value.length + (16 << 10);
  }
  return bytes < 512 << 10;
}

/** Returns the time of the current record or timer: its event time, or the processing time. */
export function timeMs(domain: TimeDomain): number {
  return domain === "event" ? keyed.eventTimeMs() : keyed.processingTimeMs();
}

/**
 * Returns the clock that makes the entries of a domain due: the watermark or the processing time.
 */
export function clockMs(domain: TimeDomain): number {
  return domain === "event" ? keyed.watermarkMs() : keyed.processingTimeMs();
}

/**
 * How far in the past the first timer of a task with several steps is set. Each further timer must
 * be later, and is so by 1 ms. While they are in the past, they fire before any record is handled
 * or expires.
 */
const STEP_LEAD_MS = 10_000;

/**
 * Returns the due time of a timer that continues a task at once, before the next record. `timerMs`
 * is the due time of the task's current timer, or undefined in its first step.
 */
export function nextStep(timerMs: number | undefined): Due {
  if (timerMs !== undefined) return Due.timer("processing", timerMs + 1);
  // Due entries of both clocks fire by time, and the watermark may advance between the steps.
  const nowMs = Math.min(keyed.processingTimeMs(), keyed.eventTimeMs());
  return Due.timer("processing", Math.max(nowMs - STEP_LEAD_MS, 0));
}
