// Checks the types of the TypeScript files in its arguments, for .ci/scripts. Unlike `tsc`, it needs
// no project, and reports nothing about the files that they import.

import { createRequire } from "node:module";
import { resolve } from "node:path";

const tools = resolve("target/tools/node/node_modules");
const ts = createRequire(`${tools}/`)("typescript");

const compilerOptions = {
  strict: true,
  noEmit: true,
  allowJs: true,
  allowImportingTsExtensions: true,
  jsx: "preserve",
  target: "es2022",
  lib: ["es2023", "esnext.disposable", "dom", "dom.iterable"],
  module: "preserve",
  moduleDetection: "force",
  types: ["node"],
  typeRoots: [`${tools}/@types`],
  paths: {
    "@logmill/module": [resolve("sdk/typescript/src/index.ts")],
    "@logmill/module/testing": [resolve("sdk/typescript/src/testing.ts")],
    "@logmill/client": [resolve("sdk/bindings/node/src/index.ts")],
    "@logmill/client/testing": [resolve("sdk/bindings/node/src/testing.ts")],
    "*": [`${tools}/*`, resolve("sdk/typescript/test/node_modules/*")],
  },
};
const files = process.argv.slice(2);
// The module SDK declares the interfaces that the broker provides.
const declarations = ts.sys.readDirectory("sdk/typescript/src", [".d.ts"]);
const { options, errors } = ts.convertCompilerOptionsFromJson(compilerOptions, ".");
const program = ts.createProgram([...files, ...declarations], options);

const diagnostics = [...errors, ...program.getOptionsDiagnostics()];
for (const file of files.map((name) => program.getSourceFile(name))) {
  diagnostics.push(...program.getSyntacticDiagnostics(file), ...program.getSemanticDiagnostics(file));
}
process.stdout.write(ts.formatDiagnostics(diagnostics, ts.createCompilerHost(options)));
process.exitCode = diagnostics.length > 0 ? 1 : 0;
