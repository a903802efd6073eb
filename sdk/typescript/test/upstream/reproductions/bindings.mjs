/**
 * The generated bindings keep the arguments of each import until the export returns. Run it with
 * `node run.mjs bindings.mjs`.
 */

export const world = "import send: func(bytes: list<u8>); export send-all: func();";

export const source = `
  import send from "send";

  export function sendAll() {
    const bytes = new Uint8Array(1 << 20);
    for (let call = 0; call < 200; call++) send(bytes);
  }`;

export const imports = { send: { default() {} } };

export function report(exports, memoryMib) {
  exports.sendAll();
  console.log(`memory after 200 calls with the same 1 MiB: ${memoryMib()} MiB`);
}
