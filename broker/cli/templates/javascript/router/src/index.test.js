import { TestDriver } from "@logmill/module/testing";
import { expect, test } from "vitest";

import ByKind from "./index.js";

test("a record goes to the topic of its kind", async () => {
  const driver = new TestDriver(ByKind, { on: ["events"] });
  await driver.send("events", { value: "one book", headers: { kind: "order" } });
  await driver.send("events", { value: "of no kind" });
  expect(driver.takeOutputs()).toEqual([
    { topic: "orders", value: "one book", headers: [["kind", "order"]] },
  ]);
});
