// Removes personal data from support tickets: a consumer in JavaScript.
//
// The broker calls `init` once, and `handle` for each record. `throw "why"` would be a failed attempt.

import { write } from "logmill:module/log@0.1.1";

const PATTERNS = [
  ["email", /[\w.+-]+@[\w-]+(\.[\w-]+)+/g, () => true],
  ["card", /\b\d(?:[ -]?\d){12,18}\b/g, isCardNumber],
  ["phone", /\+\d(?:[ -]?\d){7,14}\b/g, () => true],
];

const decoder = new TextDecoder();
const encoder = new TextEncoder();

/** The names of fields that are removed whatever they contain. */
let secretFields = [];

export const consumer = {
  init(config) {
    secretFields = (new Map(config).get("secret_fields") ?? "").split(",");
  },

  handle(message) {
    let ticket;
    try {
      ticket = JSON.parse(decoder.decode(message.value));
    } catch (error) {
      return { tag: "dead-letter", val: `not JSON: ${error.message}` };
    }
    if (ticket.text === undefined) {
      return { tag: "dead-letter", val: "it has no text" };
    }
    if (ticket.spam) {
      return { tag: "drop", val: "spam" };
    }

    const removed = [];
    const value = encoder.encode(JSON.stringify(redact(ticket, removed)));
    if (removed.length > 0) {
      write("info", `removed ${removed.join(", ")}`);
    }
    return { tag: "done", val: [{ key: message.key, value, headers: message.headers }] };
  },
};

/** A copy of a JSON value without personal data. The kind of each removed part is added to `removed`. */
function redact(value, removed) {
  if (typeof value === "string") {
    return PATTERNS.reduce((text, [kind, pattern, applies]) => {
      return text.replace(pattern, (found) => {
        if (!applies(found)) return found;
        removed.push(kind);
        return `[${kind}]`;
      });
    }, value);
  }
  if (Array.isArray(value)) {
    return value.map((item) => redact(item, removed));
  }
  if (value === null || typeof value !== "object") {
    return value;
  }
  const fields = Object.entries(value).map(([name, field]) => {
    if (!secretFields.includes(name)) return [name, redact(field, removed)];
    removed.push(name);
    return [name, "[removed]"];
  });
  return Object.fromEntries(fields);
}

/** Whether the last digit is the check digit of a card number (Luhn's algorithm). */
function isCardNumber(text) {
  const digits = [...text].filter((char) => char >= "0" && char <= "9").map(Number).reverse();
  const sum = digits.reduce((sum, digit, index) => {
    const doubled = index % 2 === 0 ? digit : digit * 2;
    return sum + (doubled > 9 ? doubled - 9 : doubled);
  }, 0);
  return sum % 10 === 0;
}
