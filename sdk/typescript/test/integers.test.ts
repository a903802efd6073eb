import { Codec, Config, Message, Table, ValueState, Verdict, keyed, state } from "@logmill/module";
import { expect, test } from "vitest";
import { z } from "zod";

import { parse, stringify } from "../src/json.js";
import { drive } from "./harness.js";

/** Integers that a double rounds, has exactly, or has as its shortest digits. */
const LARGE = [2n ** 53n, 2n ** 53n + 1n, -(2n ** 63n), 1152921504606847000n, 10n ** 30n + 1n];

test("an integer beyond 2^53 is a bigint, and is written with the same digits", () => {
  for (const id of LARGE) {
    const text = `{"id":${id},"in":[[${id}],"${id}","\\"${id}\\\\",${id}],"#":"#","__proto__":${id}}`;
    const value = parse(text);
    expect(value).toMatchObject({ id, in: [[id], `${id}`, `"${id}\\`, id], "#": "#" });
    expect(stringify(value)).toBe(text);
    expect([parse(` ${id} `), stringify(id)]).toEqual([id, `${id}`]);
  }
});

test("all other numbers stay numbers, and lossy values are still rejected", () => {
  const text = "[9007199254740991,-9007199254740991,0.30000000000000004,1e30,9007199254740993.5]";
  expect(parse(text)).toEqual(JSON.parse(text));
  expect(parse("[1e-99999999999999999999,1e16]")).toEqual([0, 1e16]);
  for (const infinite of ["1e999", "[-1E+0309]", "9".repeat(400), `${"9".repeat(300)}e99`]) {
    expect(() => parse(infinite)).toThrow("out of range");
  }
  expect(() => stringify({ id: 1n, sum: NaN })).toThrow("has no JSON form");
});

test("a schema gets the exact integer", () => {
  const message = new Message({ json: { id: 2n ** 53n + 1n } });
  expect(message.json(z.object({ id: z.coerce.bigint() }))).toEqual({ id: 2n ** 53n + 1n });
  expect(() => message.json(z.object({ id: z.number() }))).toThrow("id: ");
});

test("state tells a large bigint from a large number, and a table has only bigints", async () => {
  const states = [new ValueState("v"), new ValueState("v", { codec: Codec.json() })];
  const driver = drive(
    () => {
      for (const value of LARGE.flatMap((id) => [id, { id, sum: Number(id) }, Number(id)])) {
        for (const stored of states) {
          stored.set(value);
          expect(stored.get()).toEqual(value);
        }
        state.setJson("v", value);
        expect(state.getJson("v")).toEqual(value);
      }
      keyed.set("v", JSON.stringify({ sum: 2 ** 60 }));
      expect(states[0]!.get()).toEqual({ sum: 2 ** 60 });
      return Verdict.done({ json: [new Table("ids").get("k")] });
    },
    { tables: ["ids"], out: ["out"] },
  );
  await driver.send("ids", { key: "k", value: "9007199254740992" });
  await driver.send("in", { key: "k" });
  expect(driver.takeOutputs()).toMatchObject([{ value: "[9007199254740992]" }]);
});

test("a setting is not rounded", () => {
  const config = new Config({ id: 2n ** 53n + 1n, large: "1e20" });
  expect(() => config.number("id")).toThrow("config.parse(name, BigInt)");
  expect([config.parse("id", BigInt), config.number("large")]).toEqual([2n ** 53n + 1n, 1e20]);
});
