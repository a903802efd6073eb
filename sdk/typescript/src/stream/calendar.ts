/** Windows that follow the calendar of a time zone. They are stored like tumbling windows. */

import { checkChoice, checkString, mismatch, show } from "../check.js";
import type { Layout } from "./layout.js";
import { DisjointWindows, type Grid, type WindowOptions, tooLarge } from "./window.js";

const DAY_MS = 86_400_000;
/**
 * The start of the year 2400. Later times are rejected, because not all SDKs have time zone rules
 * for them.
 */
const TIME_END_MS = 13_569_465_600_000;
const MONTHS = { month: 1, quarter: 3, year: 12 };

/** The length of a calendar window. A week begins on Monday. */
export type Period = "day" | "week" | "month" | "quarter" | "year";

/**
 * A time zone database, which a component lacks. Pass `moment.tz` of the package `moment-timezone`.
 */
export interface TimeZones {
  zone(name: string): Zone | null;
}

interface Zone {
  readonly name: string;
  /** Returns the minutes by which the zone is behind UTC at a time. */
  utcOffset(atMs: number): number;
}

/** The options of calendar windows. */
export interface CalendarOptions {
  period: Period;
  /** The IANA name of the time zone, such as `Europe/Berlin`. */
  zone: string;
  zones: TimeZones;
}

export const CALENDAR_FIELDS = ["period", "zone", "zones"];

/** A division of time into the days, weeks or other periods of one time zone. */
export class Periods implements Grid {
  readonly #period: Period;
  readonly #zone: Zone;
  // The start and end of the period that was last looked up, which most records are in.
  #startMs = 0;
  #endMs = 0;

  constructor({ period, zone, zones }: CalendarOptions) {
    this.#period = checkChoice("period", period, ["day", "week", "month", "quarter", "year"]);
    if (typeof zones?.zone !== "function")
      throw mismatch("zones", "moment.tz of the package moment-timezone", zones);
    const found = zones.zone(checkString("zone", zone));
    // The lookup ignores case, which not all SDKs can.
    if (found?.name !== zone) {
      throw new RangeError(
        `unknown time zone ${show(zone)}; expected an IANA name such as "Europe/Berlin"`,
      );
    }
    this.#zone = found;
  }

  /** Returns the lines of a layout for these periods. */
  describe(): string[] {
    return [`period: ${this.#period}`, `zone: ${this.#zone.name}`];
  }

  endMs(atMs: number): number {
    if (atMs >= TIME_END_MS) throw tooLarge(atMs);
    if (atMs < this.#startMs || atMs >= this.#endMs) {
      const local = new Date(atMs + this.#offsetMs(atMs));
      // The time is in the next period if the clocks were set back across midnight.
      const ahead = this.#boundMs(local, 1) <= atMs ? 1 : 0;
      this.#startMs = this.#boundMs(local, ahead);
      this.#endMs = this.#boundMs(local, ahead + 1);
    }
    return this.#endMs;
  }

  startMs(endMs: number): number {
    this.endMs(endMs - 1);
    return this.#startMs;
  }

  /**
   * Returns the start of the period that is `ahead` periods after the one that contains a local
   * date, in milliseconds since the Unix epoch, or 0 if that is before the epoch. The UTC fields of
   * `local` have the local date.
   */
  #boundMs(local: Date, ahead: number): number {
    const midnight = firstDay(this.#period, local, ahead);
    const before = this.#offsetMs(midnight - DAY_MS);
    const after = this.#offsetMs(midnight + DAY_MS);
    // A midnight that is skipped or repeated has the offset from before the change.
    const hasChanged =
      this.#offsetMs(midnight - before) !== before && this.#offsetMs(midnight - after) === after;
    return Math.max(midnight - (hasChanged ? after : before), 0);
  }

  #offsetMs(atMs: number): number {
    return Math.round(this.#zone.utcOffset(atMs) * -60_000);
  }
}

/**
 * Returns midnight UTC of the first day of the period that is `ahead` periods after the one that
 * contains `date`.
 */
function firstDay(period: Period, date: Date, ahead: number): number {
  const year = date.getUTCFullYear();
  const month = date.getUTCMonth();
  const day = date.getUTCDate();
  if (period === "day") return Date.UTC(year, month, day + ahead);
  if (period === "week") {
    const daysSinceMonday = (date.getUTCDay() + 6) % 7;
    return Date.UTC(year, month, day - daysSinceMonday + 7 * ahead);
  }
  return Date.UTC(year, month - (month % MONTHS[period]) + ahead * MONTHS[period]);
}

/**
 * Windows of a day, week, month, quarter or year in a time zone, used like `Tumbling`. A day begins when
 * the local clocks first reach its date, so it may have 23 or 25 hours.
 */
export class Calendar<T> extends DisjointWindows<T> {
  protected readonly grid: Grid;
  protected readonly layout: Layout;

  /** Declares calendar windows. Throws if the time zone is unknown. */
  constructor(name: string, options: WindowOptions<T> & CalendarOptions) {
    super(name, options, CALENDAR_FIELDS, (codec) => codec);
    const periods = new Periods(options);
    this.grid = periods;
    this.layout = this.createLayout(options, "kind: calendar windows", ...periods.describe());
  }
}
