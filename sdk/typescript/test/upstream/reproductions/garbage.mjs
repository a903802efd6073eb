/** A guest with little live data outgrows 64 MiB. Run it with `node run.mjs garbage.mjs`. */

export const world = "export allocate: func();";

export const source = `
  const recent = [];
  let allocated = 0;

  export function allocate() {
    // Each object survives a minor collection, and then becomes garbage.
    for (let i = 0; i < 100; i++) {
      recent[allocated++ % 5000] = { id: allocated, payload: new Uint8Array(200) };
    }
    globalThis.gc?.();
  }`;

export function report(exports, memoryMib) {
  console.log(`memory at the start: ${memoryMib()} MiB`);
  for (let call = 0; call < 5000; call++) exports.allocate();
  console.log(`memory with 5,000 live objects: ${memoryMib()} MiB`);
}
