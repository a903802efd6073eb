// The rules of .ci/scripts. Patterns are relative to the root of the repository.

import { createRequire } from "node:module";

const require = createRequire(new URL("../../target/tools/node/", import.meta.url));
const js = require("@eslint/js");
const { defineConfig } = require("eslint/config");
const globals = require("globals");
const typescript = require("typescript-eslint");

const consoleScripts = ["broker/protocols/console/assets/**"];

export default defineConfig(
  js.configs.recommended,
  // Programs without an extension.
  { files: ["**/!(*.*)"] },
  { files: ["**/*.jsx"], languageOptions: { parserOptions: { ecmaFeatures: { jsx: true } } } },
  { files: ["**/*.{ts,mts,cts,tsx}"], extends: [typescript.configs.recommended] },
  { ignores: consoleScripts, languageOptions: { globals: globals.node } },
  {
    files: consoleScripts,
    languageOptions: {
      sourceType: "script",
      globals: { ...globals.browser, Idiomorph: "readonly", uPlot: "readonly" },
    },
  },
  // These tests pass functions to a browser.
  { files: ["tests/e2e/console/**"], languageOptions: { globals: globals.browser } },
);
