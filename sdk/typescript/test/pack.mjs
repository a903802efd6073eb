/** Builds the npm tarball in a directory: `node pack.mjs DIR`. It has compiled files instead of the sources. */

import { execFileSync } from "node:child_process";
import {
  cpSync,
  mkdirSync,
  mkdtempSync,
  readFileSync,
  realpathSync,
  rmSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { fileURLToPath } from "node:url";

const sdk = fileURLToPath(new URL("..", import.meta.url));
const tools = join(sdk, "test", "node_modules");
if (!process.argv[2]) throw new Error("usage: node pack.mjs DIR");
const destination = resolve(process.argv[2]);
const staged = mkdtempSync(join(tmpdir(), "logmill-pack-"));

try {
  const options =
    "--strict --declaration --skipLibCheck --target es2022 --lib es2023,webworker --module nodenext";
  const entries = ["index.ts", "testing.ts", "runtime/start.ts", "runtime/intl.ts"].map((name) =>
    join(sdk, "src", name),
  );
  const tsc = [
    join(tools, "typescript/bin/tsc"),
    ...options.split(" "),
    "--outDir",
    join(staged, "dist"),
    ...entries,
  ];
  execFileSync(process.execPath, tsc, { cwd: staged, stdio: "inherit" });
  for (const name of ["bin", "wit", "README.md", "LICENSE"]) {
    cpSync(realpathSync(join(sdk, name)), join(staged, name), { recursive: true });
  }

  const manifest = JSON.parse(readFileSync(join(sdk, "package.json"), "utf8"));
  delete manifest.scripts;
  for (const [subpath, source] of Object.entries(manifest.exports)) {
    const name = /^\.\/src\/(.+)\.ts$/.exec(source)?.[1];
    if (name)
      manifest.exports[subpath] = { types: `./dist/${name}.d.ts`, default: `./dist/${name}.js` };
  }
  writeFileSync(join(staged, "package.json"), `${JSON.stringify(manifest, null, 2)}\n`);
  mkdirSync(destination, { recursive: true });
  execFileSync("npm", ["pack", "--silent", "--pack-destination", destination], {
    cwd: staged,
    stdio: "inherit",
  });
} finally {
  rmSync(staged, { recursive: true });
}
