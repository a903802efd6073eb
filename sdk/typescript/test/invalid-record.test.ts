/** A record that cannot be decoded is the failure `invalid-record`. Other data is not. */

import {
  Filter,
  InvalidRecord,
  Message,
  Router,
  ValidationError,
  Verdict,
  state,
} from "@logmill/module";
import { TestDriver } from "@logmill/module/testing";
import { expect, test } from "vitest";
import { z } from "zod";

import { drive, failure } from "./harness.js";

const Order = z.object({
  lines: z.array(z.object({ cents: z.number("expected a number") }), "expected an array"),
});

function reject(): never {
  throw new InvalidRecord("cents: must not be\nnegative");
}

test.each([
  [undefined, TypeError, "the record has no value"],
  [new Uint8Array([0xff]), TypeError, "the value is not UTF-8"],
  ["1e999", SyntaxError, "invalid JSON: a number is out of range"],
  ["{}", ValidationError, "lines: expected an array"],
  [
    '{"lines":[{"cents":1},{"cents":"2"},{}]}',
    ValidationError,
    "lines[1].cents: expected a number\nlines[2].cents: expected a number",
  ],
])("the detail has the field and the problem of %s", async (value, errorClass, cause) => {
  const result = await drive(async (message) => message.json(Order)).send("in", { value });
  expect(result).toMatchObject({ kind: "failed", reason: "invalid-record" });
  const detail = result.kind === "failed" ? result.detail : "";
  const located = detail.replace(/ \(\S*invalid-record.test.ts:\d+\)$/m, " (HERE)");
  expect(located).toBe(cause.replace(/$/m, " (HERE)"));

  const decode = () => new Message({ value }).json(Order);
  expect(decode).toThrow(InvalidRecord);
  expect(decode).toThrow(errorClass);
});

test("a handler can reject a record itself", async () => {
  class Negative extends InvalidRecord {}
  expect(new Negative("")).toBeInstanceOf(InvalidRecord);
  expect(() => new Message().text()).not.toThrow(Negative);

  const thrown = await failure(reject);
  expect(thrown.reason).toBe("invalid-record");
  expect(thrown.detail).toMatch(/^cents: must not be negative \(.*\)$/);
  const byHand = await failure(() => Verdict.deadLetter("invalid-record: too old"));
  expect(byHand).toMatchObject({ reason: "invalid-record", detail: "too old" });
});

test("undecodable state and a wrong schema are errors", async () => {
  const ofState = await failure(() => {
    state.set("order", "{}");
    return state.getJson("order", Order);
  });
  expect(ofState.reason).toBe("error");
  expect((await failure((message) => message.json({} as never))).reason).toBe("error");
});

test("a router or filter fails with an error", async () => {
  class Rejecting extends Router {
    route = reject;
  }
  class Matching extends Filter {
    matches = reject;
  }
  for (const module of [Rejecting, Matching]) {
    const result = await new TestDriver(module, { on: ["in"] }).send("in", { value: "" });
    expect(result).toMatchObject({ kind: "failed", reason: "error" });
  }
});
