import { fileURLToPath } from "node:url";

import { defineConfig } from "vitest/config";

const path = (relative: string) => fileURLToPath(new URL(relative, import.meta.url));

/** Runs the tests of the SDK, the documents, the templates, the examples and the scenarios against the SDK's sources. */
export default defineConfig({
  root: path("../../.."),
  cacheDir: path("node_modules/.vite"),
  resolve: {
    alias: {
      "@logmill/module/testing": path("../src/testing.ts"),
      "@logmill/module": path("../src/index.ts"),
      avsc: path("node_modules/avsc"),
      "moment-timezone": path("node_modules/moment-timezone"),
      protobufjs: path("node_modules/protobufjs"),
      zod: path("node_modules/zod"),
    },
  },
  test: {
    include: [
      "sdk/typescript/test/*.test.ts",
      "sdk/typescript/test/samples/*.test.ts",
      "sdk/typescript/test/upstream/*.test.ts",
      "examples/js-redactor/*.test.js",
      "examples/schemas/typescript/src/*.test.ts",
      "broker/cli/templates/{typescript,javascript}/*/src/*.test.{ts,js}",
      "tests/scenarios/typescript/src/*.test.ts",
    ],
    isolate: false,
    testTimeout: 60_000,
  },
});
