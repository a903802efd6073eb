import { Verdict } from "@logmill/module";
import { TestDriver } from "@logmill/module/testing";
import { beforeEach, expect, test } from "vitest";

import Billing from "./index.js";

// ANCHOR: test
let driver: TestDriver;

// Ada has ordered for 20.00, less 10 percent, and has a minute to pay.
beforeEach(async () => {
  driver = new TestDriver(Billing, {
    on: ["orders", "payments"],
    out: ["results"],
    tables: ["customers"],
    config: { charges_url: "https://pay.example.com/charges" },
  });
  const ada = { payment_method: "card", discount_percent: 10, pay_within_seconds: 60 };
  await driver.send("customers", { key: "ada", json: ada });
  driver.respond("charge", { status: 202 });
  await driver.send("orders", { key: "ada", json: { id: "o-1", cents: 2000 } });
});

test("an unpaid order is canceled", async () => {
  await driver.advance(61_000);
  expect(results()).toEqual([{ order: "o-1", status: "canceled" }]);
  expect(driver.entries("ada")).toEqual({ balance: "0" });
});
// ANCHOR_END: test

test("an order is charged with the discount", () => {
  const charges = driver.takeCalls()[0]?.fetches.map((fetch) => fetch.request.json());
  expect(charges).toEqual([{ customer: "ada", order: "o-1", cents: 1800, method: "card" }]);
  expect(driver.entries("ada").balance).toBe("-1800");
});

test("a paid order is not canceled", async () => {
  await pay(1800);
  await driver.advance(61_000);
  expect(results()).toEqual([{ order: "o-1", status: "paid" }]);
  expect(driver.entries("ada")).toEqual({ balance: "0" });
});

test("a declined order is not owed", async () => {
  driver.respond("charge", { status: 402 });
  await driver.send("orders", { key: "ada", json: { id: "o-2", cents: 500 } });
  expect(results()).toEqual([{ order: "o-2", status: "declined" }]);
  expect(driver.entries("ada").balance).toBe("-1800");
});

test.each([
  { afterMs: 0, cents: 2000, status: "paid", balance: "200" },
  { afterMs: 0, cents: 500, status: "canceled", balance: "500" },
  { afterMs: 61_000, cents: 1800, status: "canceled", balance: "1800" },
])("$cents cents after $afterMs ms leave credit", async ({ afterMs, cents, status, balance }) => {
  await driver.advance(afterMs);
  await pay(cents);
  await driver.advance(61_000);
  expect(results()).toEqual([{ order: "o-1", status }]);
  expect(driver.entries("ada")).toEqual({ balance });
});

test("a payment under another key is a dead letter", async () => {
  expect(await pay(1800, "eve")).toEqual(Verdict.deadLetter("the key is not the paying customer"));
});

function pay(cents: number, key = "ada") {
  const json = { customer: "ada", order: "o-1", cents };
  return driver.send("payments", { key, json, headers: { event: "payment.received" } });
}

function results(): unknown[] {
  return driver.takeOutputs().map((output) => JSON.parse(String(output.value)));
}
