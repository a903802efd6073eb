import { Collecting, Verdict } from "@logmill/module";
import { expect, test } from "vitest";

import { drive } from "./harness.js";

const windows = Collecting.hopping<string>("w", { sizeMs: 2000, slideMs: 1000 });

test.each([Verdict.deadLetter("bug"), Verdict.drop("small")])(
  "after a $kind, a window keeps its values until it is done",
  async (failure) => {
    let kept: Iterable<string> = [];
    const driver = drive((message) => windows.add(message.text()), {
      eventTime: "create-time",
      onTimer: (timer) =>
        windows.close(timer, ({ endMs, value }) => {
          kept = value;
          if (endMs === 2000 && timer.attempt === 1) return failure;
          return Verdict.done({ value: [...value].join("") });
        }),
    });
    for (const [value, createTimeMs] of Object.entries({ a: 1500, b: 2500, c: 1600 })) {
      await driver.send("in", { key: "k", value, createTimeMs });
    }
    await driver.advanceWatermark(9000);
    const failed = driver.takeCalls().find((call) => call.result.kind !== "done")!;
    expect(failed.result.kind).not.toBe("drop");
    await driver.retry(failed);
    expect(driver.takeOutputs().map(({ value }) => value)).toEqual(["acb", "b", "a"]);
    expect(driver.entries("k")).toEqual({});
    expect(() => [...kept]).toThrow("until emit returns");
  },
);

test("too many overlapping windows are rejected", () => {
  expect(() => Collecting.hopping("w", { sizeMs: 2001, slideMs: 1 })).toThrow("1 to 2000 slides");
});
