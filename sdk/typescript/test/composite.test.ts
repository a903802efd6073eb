import { Codec } from "@logmill/module";
import { expect, test } from "vitest";

import { toBytes } from "../src/bytes.js";
import { itemStart, list, tuple } from "../src/stream/composite.js";

const CHARACTERS = ["", "é", "\\", "|", ";"];
const TEXTS = CHARACTERS.flatMap((a) =>
  CHARACTERS.flatMap((b) => CHARACTERS.map((c) => a + b + c)),
);
const AS_BYTES: Codec<string> = { ...Codec.text, encode: (text) => toBytes("a text", text) };

const terminate = (text: string, end: string) =>
  text.replace(new RegExp(`[\\\\${end}]`, "g"), "\\$&") + end;

test.each([Codec.text, AS_BYTES])(
  "a list is escaped, and can be read from both ends: %#",
  (field) => {
    const codec = list(tuple(field, Codec.text));
    const items = TEXTS.map((text): [string, string] => [text, text]);
    const bytes = toBytes("a list", codec.encode(items));
    expect(Codec.text.decode(bytes)).toBe(
      TEXTS.map((text) => terminate(terminate(text, "|") + text, ";")).join(""),
    );
    expect(codec.decode(bytes)).toEqual(items);
    let end = bytes.length;
    for (const item of items.reverse()) {
      const start = itemStart(bytes, end);
      expect(codec.decode(bytes.slice(start, end))).toEqual([item]);
      end = start;
    }
    expect(() => codec.decode(toBytes("a list", "a|b\\;"))).toThrow("expected `;`");
  },
);
