import { readFileSync } from "node:fs";

import * as sdk from "@logmill/module";
import * as testing from "@logmill/module/testing";
import { expect, test } from "vitest";

const read = (path: string) => readFileSync(new URL(path, import.meta.url), "utf8");
const words = (parts: string[] | null) => parts!.join(" ").match(/\w+/g)!;

test("the API reference has each exported name", () => {
  const manual = read("../../../broker/docs/reference/module-sdk.md");
  const section = manual.split("\n## API reference\n")[1]!.split("\n## ")[0]!;
  const tabs = section.match(/<div data-tab="TypeScript">.*?<\/div>/gs)!.join("\n");
  const listed = new Set([...words(tabs.match(/`.+?`/g)), "type", "constructor"]);
  // Types exist only in the sources.
  const exported = words((read("../src/index.ts") + read("../src/testing.ts")).match(/{[^}]*}/g));
  const members = Object.values({ ...sdk, ...testing }).flatMap((value) =>
    Object.getOwnPropertyNames(typeof value === "function" ? value.prototype : value),
  );
  expect([...exported, ...members].filter((name) => !listed.has(name))).toEqual([]);
});
