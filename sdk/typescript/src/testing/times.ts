/** Parses times as the broker does. */

const RFC_3339 = /^(\d{4}-\d\d-\d\dT\d\d:\d\d):(\d\d)(\.\d{1,9})?(Z|[+-]\d\d:\d\d)$/;

/**
 * Parses milliseconds since the Unix epoch, or a time in RFC 3339. Returns undefined if the text is
 * neither, or is before the epoch.
 */
export function parseTimeMs(text: string): number | undefined {
  if (/^\d+$/.test(text)) return BigInt(text) < 2n ** 64n ? Number(text) : undefined;
  const [, minute, second, fraction = "", zone] = RFC_3339.exec(text) ?? [];
  // `Date` accepts February 30, and 24:00.
  if (!minute || !new Date(`${minute}Z`).toJSON()?.startsWith(minute)) return undefined;
  // A leap second counts as the second before it.
  const ms = Date.parse(`${minute}:${second === "60" ? "59" : second}${fraction}${zone}`);
  return ms >= 0 ? ms : undefined;
}
