// Removes personal data from support tickets: a consumer in JavaScript.
//
// The broker creates one instance, and calls `handle` for each record. An exception is a failed attempt.

import { Consumer, Verdict } from "@logmill/module";

const PATTERNS = [
  ["email", /[\w.+-]+@[\w-]+(\.[\w-]+)+/g, () => true],
  ["card", /\b\d(?:[ -]?\d){12,18}\b/g, isCardNumber],
  ["phone", /\+\d(?:[ -]?\d){7,14}\b/g, () => true],
];

export default class Redactor extends Consumer {
  /** The names of fields that are removed whatever they contain. */
  secretFields = this.config.get("secret_fields")?.split(",") ?? [];

  handle(message) {
    let ticket;
    try {
      ticket = message.json();
    } catch (error) {
      return Verdict.deadLetter(`not JSON: ${error.message}`);
    }
    if (ticket?.text === undefined) {
      return Verdict.deadLetter("it has no text");
    }
    if (ticket.spam) {
      return Verdict.drop("spam");
    }

    const removed = [];
    const json = redact(ticket, this.secretFields, removed);
    if (removed.length > 0) {
      console.log(`removed ${removed.join(", ")}`);
    }
    return Verdict.done({ key: message.key, json, headers: message.headers });
  }
}

/** A copy of a JSON value without personal data. The kind of each removed part is added to `removed`. */
function redact(value, secretFields, removed) {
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
    return value.map((item) => redact(item, secretFields, removed));
  }
  if (value === null || typeof value !== "object") {
    return value;
  }
  const fields = Object.entries(value).map(([name, field]) => {
    if (!secretFields.includes(name)) return [name, redact(field, secretFields, removed)];
    removed.push(name);
    return [name, "[removed]"];
  });
  return Object.fromEntries(fields);
}

/** Whether the last digit is the check digit of a card number (Luhn's algorithm). */
function isCardNumber(text) {
  const digits = [...text]
    .filter((char) => char >= "0" && char <= "9")
    .map(Number)
    .reverse();
  const sum = digits.reduce((sum, digit, index) => {
    const doubled = index % 2 === 0 ? digit : digit * 2;
    return sum + (doubled > 9 ? doubled - 9 : doubled);
  }, 0);
  return sum % 10 === 0;
}
