/** Formats the arguments of a log call, much as `console.log` does in Node. */

import { completeTrace } from "./runtime/trace.js";

/** The most levels of nested objects and arrays that are shown. */
const DEPTH_MAX = 4;
/** The most items or fields of one object that are shown. */
const ITEMS_MAX = 100;

/** Formats values as one line of the log. A first string may have specifiers such as `%s`. */
export function format(values: readonly unknown[]): string {
  const first = values[0];
  if (typeof first !== "string") return values.map(formatValue).join(" ");
  if (values.length === 1) return first;

  const rest = values.slice(1);
  const text = first.replace(/%[sdifjoOc%]/g, (specifier) => {
    if (specifier === "%%") return "%";
    if (rest.length === 0) return specifier;
    const value = rest.shift();
    return specifier === "%c" ? "" : formatValue(value);
  });
  return [text].concat(rest.map(formatValue)).join(" ");
}

function formatValue(value: unknown): string {
  if (typeof value === "string") return value;
  return value instanceof Error ? completeTrace(value) : inspect(value);
}

/** Describes any value on one line. The limit on depth also stops at cycles. */
export function inspect(value: unknown, depth = 0): string {
  if (typeof value === "string") return JSON.stringify(value);
  if (typeof value === "function") return `[Function ${value.name}]`;
  if (typeof value !== "object" || value === null) return String(value);
  if (value instanceof Date) return value.toJSON() ?? "Invalid Date";
  if (value instanceof Error || value instanceof RegExp || value instanceof URL)
    return String(value);
  if (depth >= DEPTH_MAX) return "...";
  if (
    Array.isArray(value) ||
    value instanceof Uint8Array ||
    value instanceof Set ||
    value instanceof Map
  ) {
    return `[${list(value as Iterable<unknown>, (item) => inspect(item, depth + 1))}]`;
  }
  const fields = list(
    Object.entries(value),
    ([name, field]) => `${name}: ${inspect(field, depth + 1)}`,
  );
  return fields ? `{ ${fields} }` : "{}";
}

function list<T>(items: Iterable<T>, describe: (item: T) => string): string {
  const parts = [];
  for (const item of items) {
    if (parts.length === ITEMS_MAX) return `${parts.join(", ")}, ...`;
    parts.push(describe(item));
  }
  return parts.join(", ");
}
