/**
 * Writes the code of the README and the book to `samples/`, for the type check and the tests.
 *
 * Each block that imports the SDK is a file, and its `./index.js` is the block before it. A block with a
 * `file` directive is left to the test of its page.
 */

import { existsSync, mkdirSync, readFileSync, readdirSync, rmSync, writeFileSync } from "node:fs";

const BLOCK = /(<!-- file: [^\n]* -->\n)?```(?:ts|typescript)\n(.*?)```/gs;
const book = new URL("../../../broker/docs/", import.meta.url);
const samples = new URL("samples/", import.meta.url);

/**
 * @param {URL} page
 * @param {string} prefix
 */
function writeSamples(page, prefix) {
  const text = readFileSync(page, "utf8");
  let previous = "index";
  for (const { 1: directive, 2: code, index } of text.matchAll(BLOCK)) {
    if (directive || !code?.includes('from "@logmill/module')) continue;
    const name = `${prefix}-${text.slice(0, index).split("\n").length}`;
    const file = code.includes('from "vitest"') ? `${name}.test.ts` : `${name}.ts`;
    writeFileSync(new URL(file, samples), code.replace('"./index.js"', `"./${previous}.js"`));
    previous = name;
  }
}

if (existsSync(samples)) rmSync(samples, { recursive: true });
mkdirSync(samples);
writeSamples(new URL("../README.md", import.meta.url), "readme");
for (const page of readdirSync(book, { recursive: true, encoding: "utf8" })) {
  if (page.endsWith(".md"))
    writeSamples(new URL(page, book), page.slice(0, -3).replace(/\W/g, "-"));
}
for (const prefix of ["readme-", "guides-modules-", "reference-module-sdk-"]) {
  if (!readdirSync(samples).some((name) => name.startsWith(prefix))) {
    throw new Error(`found no samples named ${prefix}*`);
  }
}
