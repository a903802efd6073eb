import { Verdict } from "@logmill/module";
import { TestDriver } from "@logmill/module/testing";
import { expect, test } from "vitest";

import Counter from "./index.js";

function start() {
  return new TestDriver(Counter, { on: ["clicks"], eventTime: "create-time", graceMs: 5000 });
}

test("a minute is counted once its grace has passed", async () => {
  const driver = start();
  for (const createTimeMs of [10_000, 62_000, 59_000]) {
    await driver.send("clicks", { key: "ada", createTimeMs });
  }
  expect(driver.takeOutputs()).toEqual([]);
  await driver.advanceWatermark(60_000);
  // An output that was given as `json` has its text in `value`.
  expect(driver.takeOutputs()).toEqual([{ key: "ada", value: "2" }]);
});

test("a late click is a dead letter", async () => {
  const driver = start();
  await driver.send("clicks", { key: "ada", createTimeMs: 70_000 });
  const verdict = await driver.send("clicks", { key: "ada", createTimeMs: 59_000 });
  expect(verdict).toEqual(Verdict.deadLetter("late"));
});
