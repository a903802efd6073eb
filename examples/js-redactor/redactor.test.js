import { Verdict } from "@logmill/module";
import { TestDriver } from "@logmill/module/testing";
import { expect, test } from "vitest";

import Redactor from "./redactor.js";

function start() {
  return new TestDriver(Redactor, { on: ["tickets"], config: { secret_fields: "pin" } });
}

test("personal data is removed, but other numbers are kept", async () => {
  const driver = start();
  const text = "ada@example.com paid order 1234567890123 with 4242 4242 4242 4242";
  await driver.send("tickets", { json: { text, notes: [{ pin: 1234 }] } });
  expect(driver.takeOutputs().map((output) => JSON.parse(output.value))).toEqual([
    { text: "[email] paid order 1234567890123 with [card]", notes: [{ pin: "[removed]" }] },
  ]);
});

test("spam is dropped, and a ticket without text is a dead letter", async () => {
  const send = (json) => start().send("tickets", { json });
  expect(await send({ text: "Buy now!", spam: true })).toEqual(Verdict.drop("spam"));
  expect(await send({ id: 6 })).toEqual(Verdict.deadLetter("it has no text"));
});
