import { Config, Message } from "@logmill/module";
import { expect, test } from "vitest";

import Mentions from "./index.js";

test("a record with the word matches", () => {
  const filter = new Mentions(new Config({ word: "urgent" }));
  expect(filter.matches(new Message({ value: "an urgent call" }))).toBe(true);
  expect(filter.matches(new Message({ value: "good morning" }))).toBe(false);
  expect(filter.matches(new Message({ value: Uint8Array.of(0xff) }))).toBe(false);
});
