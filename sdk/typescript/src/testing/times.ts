/** Parses times and durations in headers as the broker does. */

const UNITS = { "": 1n, ms: 1n, s: 1000n, m: 60_000n, h: 3_600_000n, d: 86_400_000n };
const RFC_3339 = /^(\d{4}-\d\d-\d\dT\d\d:\d\d):(\d\d)(\.\d{1,9})?(Z|[+-]\d\d:\d\d)$/;

/** Parses milliseconds, or a duration such as `30s`. */
export function parseDurationMs(text: string): number | undefined {
  const [, digits, unit] = /^(\d+)(|ms|s|m|h|d)$/.exec(text) ?? [];
  if (digits === undefined) return undefined;
  const ms = BigInt(digits) * UNITS[unit as keyof typeof UNITS];
  return ms < 2n ** 64n ? Number(ms) : undefined;
}

/** Parses milliseconds since the Unix epoch, or a time in RFC 3339. */
export function parseTimeMs(text: string): number | undefined {
  if (/^\d+$/.test(text)) return parseDurationMs(text);
  const [, minute, second, fraction = "", zone] = RFC_3339.exec(text) ?? [];
  // `Date` accepts February 30, and 24:00.
  if (!minute || !new Date(`${minute}Z`).toJSON()?.startsWith(minute)) return undefined;
  // A leap second counts as the second before it.
  const ms = Date.parse(`${minute}:${second === "60" ? "59" : second}${fraction}${zone}`);
  return ms >= 0 ? ms : undefined;
}
