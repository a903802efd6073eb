/** Runs the builder with a stand-in for componentize-js, whose "component" is its world and source. */

import { execFileSync, spawnSync } from "node:child_process";
import * as fs from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { fileURLToPath } from "node:url";

import { afterEach, expect, onTestFinished, test } from "vitest";

import { SECRET_NAME } from "../bin/bundle.mjs";
import { patchEngine } from "../bin/engine.mjs";
import { listProperties } from "../bin/properties.mjs";
import { expand } from "../src/runtime/regexp.js";

const SDK = fileURLToPath(new URL("..", import.meta.url));
const LINK = "node_modules/@logmill/module";
const TOOL = "node_modules/@bytecodealliance/componentize-js";
const CONSUMER = `import { Consumer, Verdict } from "@logmill/module";
export default class extends Consumer { handle() { return Verdict.done(); } }`;
const DECLARES_DEP = { "package.json": '{ "type": "module", "dependencies": { "dep": "1" } }' };
const COMPONENTIZE = {
  [`${TOOL}/package.json`]: '{ "main": "index.mjs" }',
  [`${TOOL}/index.mjs`]: `import { readFileSync } from "node:fs";
    export const componentize = ({ witPath, sourcePath }) => ({
      component: Buffer.from(readFileSync(witPath + "/module.wit", "utf8").match(/{ (include .*;) }\\n$/)[1] + "\\n" + readFileSync(sourcePath)),
    });`,
};

function link(target: string, path: string): void {
  fs.mkdirSync(dirname(path), { recursive: true });
  fs.symlinkSync(target, path);
}

function createProject(
  files: Record<string, string>,
  install = (root: string) => link(SDK, join(root, LINK)),
): string {
  const root = fs.realpathSync(fs.mkdtempSync(join(tmpdir(), "logmill test-")));
  onTestFinished(() => fs.rmSync(root, { recursive: true }));
  fs.writeFileSync(join(root, "package.json"), '{ "type": "module" }');
  install(root);
  for (const [name, text] of Object.entries({ ...COMPONENTIZE, ...files })) {
    fs.mkdirSync(dirname(join(root, name)), { recursive: true });
    fs.writeFileSync(join(root, name), text);
  }
  link(join(SDK, "test/node_modules/esbuild"), join(root, "node_modules/esbuild"));
  link(join(SDK, "test", TOOL, "lib"), join(root, TOOL, "lib"));
  return root;
}

function build(root: string, entry = "index.ts") {
  const args = [`${LINK}/bin/build.mjs`, entry, "--out", "out/module", "--inputs", "out/inputs"];
  const { status, stderr } = spawnSync(process.execPath, args, { cwd: root, encoding: "utf8" });
  expect(status).toBe(stderr.startsWith("error: ") ? 1 : 0);
  const read = (name: string) => fs.readFileSync(join(root, "out", name), "utf8");
  return {
    stderr,
    component: status === 0 ? read("module") : "",
    inputs: read("inputs").split("\n"),
  };
}

// Builds block the event loop, and Vitest fails if a worker reads none of its messages for a minute.
afterEach(() => new Promise((resolve) => setTimeout(resolve, 1)));

test("a named export selects the world, and the inputs are the files that were read", () => {
  const root = createProject({
    "index.ts": 'import "dep"; export { Ledger } from "./ledger.js";',
    "ledger.ts":
      'import { StreamModule } from "@logmill/module"; export class Ledger extends StreamModule {}',
    "tsconfig.json": '{ "extends": "./base" }',
    "base.json": "{}",
    ...DECLARES_DEP,
    "node_modules/dep/index.js": "globalThis.dep = 1;",
  });
  const { component, inputs } = build(root, "index.ts:Ledger");
  expect(component).toMatch(/^include stream-module; include logmill:batch\/batch-calls@0.1.0;\n/);
  expect(component).not.toContain(root);
  const own = ["base.json", "index.ts", "ledger.ts", "package.json", "tsconfig.json"];
  const installed = [`${LINK}/package.json`, "node_modules/dep/index.js"];
  expect(inputs.filter((path) => path.startsWith(root) && fs.existsSync(path))).toEqual(
    [...own, ...installed].sort().map((name) => join(root, name)),
  );
  expect(inputs).toEqual(
    expect.arrayContaining(
      [
        "bin/build.mjs",
        "src/verdict.ts",
        "../../wit/module.wit",
        "../../wit/deps/batch/batch.wit",
      ].map((name) => join(SDK, name)),
    ),
  );
});

test("data files are listed, and those that may hold secrets are rejected", () => {
  const root = createProject({
    "index.ts": `globalThis.load = (name: string) => import(\`./data/\${name}.json\`);
      import text from "./a.md" with { type: "text" }; globalThis.text = text;\n${CONSUMER}`,
    "a.md": "",
    "data/rates.json": "{}",
    ".private/a.json": "{}",
  });
  expect(build(root).stderr).toMatch(/data files, unencrypted:\n {2}a.md\n {2}data\/rates.json\n$/);
  fs.writeFileSync(join(root, "data/credentials.json"), "{}");
  expect(build(root).stderr).toContain("error: the module imports data/credentials.json");
  fs.rmSync(join(root, "a.md"));
  link(".private/a.json", join(root, "a.md"));
  expect(build(root).stderr).toContain("error: the module imports .private/a.json");
});

test("the Python builder has the same pattern for the names of secrets", () => {
  const source = fs.readFileSync(join(SDK, "../python/src/logmill/build/_files.py"), "utf8");
  const call = /^_SECRET_NAME = re\.compile\(([^]*?)re\.IGNORECASE,\n\)/m.exec(source)?.[1] ?? "";
  expect([...call.matchAll(/r"(.*)"/g)].map(([, part]) => part).join("")).toBe(SECRET_NAME);
});

test("the inputs cover the files that would change the bundle if they were added", () => {
  const root = createProject({
    "src/index.ts": `import "./a"; import "./b"; import "./c.js"; import "~/d"; import "dep";
      export const load = (name: string) => import(\`./plugins/\${name}.ts\`);\n${CONSUMER}`,
    "tsconfig.json": '{ /* "extends": "./old", */ "extends": "shared/base", }',
    "node_modules/shared/base.json": JSON.stringify({
      compilerOptions: { baseUrl: "../../lib", paths: { "~/*": ["../first/*", "./*"] } },
    }),
    "src/a.js": "",
    "src/b/index.ts": "",
    "src/c.ts": "",
    "src/plugins/more/one.ts": "",
    "lib/d.ts": "",
    ...DECLARES_DEP,
    "node_modules/dep/index.js": "",
  });
  const { stderr, inputs } = build(root, "src/index.ts");
  expect(stderr).toBe("");
  const paths = [
    ...["src/a.ts", "src/b.ts", "src/c.js", "first", "lib/dep.ts", "src/node_modules"],
    ...["src/tsconfig.json", "src/package.json", "node_modules/shared/base.json"],
    ...["src/plugins", "src/plugins/more"],
  ];
  expect(paths.filter((name) => !inputs.includes(join(root, name)))).toEqual([]);
  expect(inputs).toContain(`!${join(dirname(root), "tsconfig.json")}`);
  // A new test or output file must not cause a build.
  for (const directory of [root, join(root, "src")]) expect(inputs).not.toContain(directory);
});

test("a missing member of Intl is a warning, in the project's own code only", () => {
  const root = createProject({
    ...DECLARES_DEP,
    "index.ts": `import "dep"; import "./guarded.js"; import "./harmless.js";
      globalThis.a = () => new Intl.NumberFormat("en");
      globalThis.b = () => new Intl.Collator("en");
      ${CONSUMER}`,
    "guarded.ts": 'globalThis.d = () => typeof Intl === "object" && Intl.Collator;',
    "harmless.ts": `// Intl.Collator
      globalThis.e = (a: Intl.Collator) => ["Intl.Collator", a.Intl];
      globalThis.f = (Intl) => Intl.name;`,
    "node_modules/dep/index.js": "globalThis.g = () => [Intl.Collator, Intl.DateTimeFormat()];",
  });
  expect(build(root).stderr.trimEnd().split("\n")).toEqual([
    expect.stringMatching(/^warning: index\.ts:2: .*npm install .* @formatjs\/intl-numberformat$/),
    expect.stringMatching(/^warning: index\.ts:3: Intl.Collator is not available.*locale data$/),
  ]);
});

test.each([
  [String.raw`^\p{Lu}\P{L}*$`, "u"],
  [String.raw`[^\p{Script=Greek}\d\]]\\?\p{Emoji_Presentation}`, "u"],
  [String.raw`[[\P{ASCII}]\p{N}`, "u"],
  [String.raw`[\p{L}--[\p{Ll}a]]`, "v"],
])("the escapes of %s match the same without the engine's support", (pattern, flags) => {
  const expanded = expand(pattern, flags, listProperties(pattern));
  expect(expanded).not.toMatch(/\\p\{/i);
  for (const text of ["Ž1", "ž1", "Až", "α😀", "a😀", "]😀", "[7", "a7", "\ud800٣", "𝒜"]) {
    expect(new RegExp(expanded, flags).test(text), text).toBe(
      new RegExp(pattern, flags).test(text),
    );
  }
});

test("the project's sources may import only declared packages", () => {
  const root = createProject({
    ...DECLARES_DEP,
    "index.ts": `import "dep"; import "alias"; import "./lib/a";\n${CONSUMER}`,
    "tsconfig.json": '{ "compilerOptions": { "paths": { "alias": ["./lib/a.ts"] } } }',
    "lib/a.ts": "",
    "local/index.js": "",
    "node_modules/alias/index.js": "",
    "node_modules/dep/index.js": 'import "@scope/hoisted/part";',
    "node_modules/@scope/hoisted/part.js": "",
  });
  link(join(root, "local"), join(root, "node_modules/linked"));
  expect(build(root).stderr).toBe("");
  fs.writeFileSync(join(root, "lib/a.ts"), 'import "@scope/hoisted/part"; require("linked");');
  const errors = ["@scope/hoisted", "linked"].map(
    (name) =>
      `error: lib/a.ts imports the package ${name}, which package.json does not declare; run: npm install ${name}\n`,
  );
  expect(build(root).stderr).toBe(errors.join(""));
  const manifest = {
    dependencies: { dep: "1", linked: "file:local" },
    devDependencies: { "@scope/hoisted": "1" },
  };
  fs.writeFileSync(join(root, "package.json"), JSON.stringify(manifest));
  expect(build(root).stderr).toBe("");
});

test("a failed build lists its inputs", () => {
  const root = createProject({ "index.ts": 'import "./a"; import "./b";', "a.ts": "(" });
  const { inputs } = build(root);
  expect(inputs).toEqual(expect.arrayContaining([join(root, "a.ts"), join(root, "b.ts")]));
});

test.each<[string, Record<string, string>, string | RegExp]>([
  ["a syntax error", { "index.ts": "\nconst a = ;" }, /^error: index\.ts:2:11: Unexpected ";"/],
  [
    "a missing export",
    { "index.ts": "export const a = 1;" },
    'No matching export in "index.ts" for import "default"',
  ],
  [
    "another export",
    { "index.ts": "export default {};" },
    "the default export of index.ts must be a class that extends Consumer",
  ],
  [
    "a consumer with timers",
    { "index.ts": CONSUMER.replace("handle", "onTimer") },
    "must extend StreamModule",
  ],
  [
    "an error at the top level",
    {
      "index.ts": `import { f } from "dep";\ntype A = 1;\nf();\n${CONSUMER}`,
      ...DECLARES_DEP,
      "node_modules/dep/index.js": "\nexport const f = () => process.pid;",
    },
    /^error: the module fails to load: ReferenceError: process is not defined \(index\.ts:3\)\n {4}at f \(node_modules\/dep\/index\.js:2\)\n/,
  ],
  [
    "a time zone in a dependency",
    {
      "index.ts": `import "dep";\n${CONSUMER}`,
      ...DECLARES_DEP,
      "node_modules/dep/index.js": 'try { new Intl.DateTimeFormat("en", { timeZone }); } catch {}',
    },
    /^error: node_modules\/dep\/index\.js:1: .*npm install .* @formatjs\/intl-datetimeformat\n$/,
  ],
  [
    "a built-in without its polyfill",
    { "index.ts": `import "node:buffer";\n${CONSUMER}` },
    /^error: index\.ts imports .*npm install @jspm\/core\n$/,
  ],
  [
    "random bytes at the top level",
    { "index.ts": `crypto.randomUUID();\n${CONSUMER}` },
    "cannot use random numbers outside a handler",
  ],
  [
    "a built-in",
    { "index.ts": `import { createHash } from "node:crypto"; createHash("md5");\n${CONSUMER}` },
    /index\.ts imports the Node built-in "node:crypto".*crypto\.subtle/,
  ],
  [
    "a built-in in a dependency",
    {
      "index.ts": `import "a";\n${CONSUMER}`,
      "node_modules/a/index.js": 'require("b");',
      "node_modules/b/index.js": 'require("fs");',
    },
    /the package b imports the Node built-in "fs".*\n {4}index\.ts imports a\n$/,
  ],
  [
    "a native addon",
    {
      "index.ts": `import "bcrypt";\n${CONSUMER}`,
      "node_modules/bcrypt/index.js": 'require("path"); require("node-gyp-build")(".");',
    },
    /^error: the package bcrypt loads a native addon.*use bcryptjs\n {4}index\.ts imports bcrypt\n$/,
  ],
])("%s is a short build error", (_, files, expected) => {
  const root = createProject(files);
  const { stderr } = build(root);
  expect(stderr).toMatch(expected);
  expect(stderr).not.toContain(root);
  expect(stderr.split("\n").length).toBeLessThan(6);
});

test("the pinned engine is changed and stays valid, and no other is accepted", () => {
  const engine = fs.readFileSync(join(SDK, "test", TOOL, "lib/starlingmonkey_embedding.wasm"));
  const changed = patchEngine(engine)!;
  expect([changed.length, changed.equals(engine)]).toEqual([engine.length, false]);
  expect(changed.includes("$logmillHandled")).toBe(true);
  expect(Reflect.get(globalThis, "WebAssembly").validate(changed)).toBe(true);
  expect(patchEngine(changed)).toBeUndefined();
});

test("a vendored SDK builds", () => {
  const root = createProject({ "index.ts": CONSUMER }, (root) => {
    for (const name of ["package.json", "bin", "src", "wit"]) {
      fs.cpSync(fs.realpathSync(join(SDK, name)), join(root, "vendor", name), { recursive: true });
    }
    link(join(root, "vendor"), join(root, LINK));
  });
  expect(build(root).component).toMatch(
    /^include consumer-module; include logmill:batch\/batch-calls@0.1.0;\n/,
  );
});

test("the tarball installs, builds, has types and runs in plain Node", () => {
  const check = `import { TestDriver } from "@logmill/module/testing"; import Module from "./index.js";
    console.log((await new TestDriver(Module, { on: ["in"] }).send("in", {})).kind);`;
  const root = createProject({ "index.js": CONSUMER, "check.js": check }, (root) => {
    const tarball = execFileSync(process.execPath, [join(SDK, "test/pack.mjs"), root], {
      encoding: "utf8",
    });
    execFileSync(
      "npm",
      ["install", "--offline", "--no-audit", "--no-fund", `./${tarball.trim()}`],
      { cwd: root },
    );
  });
  expect(build(root, "index.js").component).toMatch(
    /^include consumer-module; include logmill:batch\/batch-calls@0.1.0;\n/,
  );
  expect(execFileSync(process.execPath, ["check.js"], { cwd: root, encoding: "utf8" })).toBe(
    "done\n",
  );
  const tsc = "--strict --noEmit --checkJs --target es2022 --module nodenext check.js".split(" ");
  execFileSync(process.execPath, [join(SDK, "test/node_modules/typescript/bin/tsc"), ...tsc], {
    cwd: root,
    stdio: "inherit",
  });
}, 180_000);
