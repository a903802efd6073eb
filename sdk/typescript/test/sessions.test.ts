/** Sessions against a naive model, under each of their names and with timers that fail. */

import { Due, Sessions, Verdict, type Window, keyed } from "@logmill/module";
import { expect, test } from "vitest";

import { drive } from "./harness.js";

const cases = [1, 4, 11].flatMap((gapMs) =>
  [0, 20, 1000].flatMap((graceMs) => [1, 30, 400].map((spread) => ({ gapMs, graceMs, spread }))),
);

function latestFirst(windows: Window<string>[]): Window<string>[] {
  return [...windows].sort((a, b) => b.startMs - a.startMs || (a.value < b.value ? 1 : -1));
}

test.each(cases)("sessions equal their model: %j", async ({ gapMs, graceMs, spread }) => {
  let seed = gapMs + graceMs + spread;
  const below = (bound: number) => (seed = (seed * 48271) % 0x7fffffff) % bound;
  const late = below(2) ? "emit" : "drop";
  const sessions = new Sessions<string>("s", { gapMs, late, reduce: (a, b) => a + b });
  const closed: Window<string>[] = [];
  const driver = drive(
    (message) => {
      // Earlier versions of the SDK stored each session under its slot.
      const last = keyed.get("s/last");
      if (last && below(10) === 0) {
        const endMs = Number(new TextDecoder().decode(last).split("|")[1]);
        const slot = String(endMs - (endMs % gapMs)).padStart(20, "0");
        keyed.set(`s/${slot}`, last, Due.timer("event", endMs - 1));
        keyed.delete("s/last");
      }
      return sessions.add(message.text());
    },
    {
      eventTime: "create-time",
      graceMs,
      onTimer(timer) {
        const window = sessions.close(timer);
        expect(timer.atMs).toBe(window.endMs - 1);
        if (timer.attempt === 1 && below(3) === 0) return Verdict.deadLetter("bug");
        closed.push(window);
        return Verdict.done();
      },
    },
  );
  async function redrive() {
    for (const call of driver.takeCalls()) {
      if (call.result.kind === "dead-letter") await driver.retry(call);
    }
  }
  const expected: Window<string>[] = [];
  for (let index = 0; index < 80; index++) {
    const atMs = index * 3 + below(spread);
    const value = `é${index}`.repeat(below(20) ? 1 : 700);
    const { watermarkMs } = driver;
    let own = { startMs: atMs, endMs: atMs + gapMs, value, isLate: atMs + gapMs <= watermarkMs };
    for (const old of latestFirst(expected)) {
      if (old.endMs <= Math.max(watermarkMs, atMs) || old.startMs >= atMs + gapMs) continue;
      expected.splice(expected.indexOf(old), 1);
      own = {
        startMs: Math.min(own.startMs, old.startMs),
        endMs: Math.max(own.endMs, old.endMs),
        value: old.value + own.value,
        isLate: false,
      };
    }
    if (!own.isLate || late === "emit") expected.push(own);
    await driver.send("in", { key: "k", value, createTimeMs: atMs });
    const last = String(driver.entries("k")["s/last"]);
    expect(new TextEncoder().encode(last).length).toBeLessThanOrEqual(4096);
    if (below(10) === 0) await redrive();
  }
  await driver.advanceWatermark(10_000);
  await redrive();
  expect([latestFirst(closed), driver.entries("k")]).toEqual([latestFirst(expected), {}]);
});
