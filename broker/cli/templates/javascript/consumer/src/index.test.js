import { Verdict } from "@logmill/module";
import { TestDriver } from "@logmill/module/testing";
import { expect, test } from "vitest";

import Greeter from "./index.js";

test("a name is greeted", async () => {
  const driver = new TestDriver(Greeter, { on: ["names"], config: { greeting: "hi" } });
  await driver.send("names", { value: "Ada" });
  expect(driver.takeOutputs()).toEqual([{ value: "hi, Ada" }]);
});

test("a blank name is a dead letter", async () => {
  const driver = new TestDriver(Greeter, { on: ["names"] });
  const verdict = await driver.send("names", { value: " " });
  expect(verdict).toEqual(Verdict.deadLetter("the name is blank"));
});
