/**
 * A guest cannot observe an unhandled rejection, and the rejected promise is never freed. Run it with
 * `node run.mjs rejections.mjs`.
 */

export const world = "export reject: func(); export count-events: func() -> u32;";

export const source = `
  let events = 0;
  globalThis.onunhandledrejection = () => events++;
  try {
    addEventListener("unhandledrejection", () => events++);
  } catch {}

  export function reject() {
    (async () => { throw new Uint8Array(1 << 20); })();
  }

  export function countEvents() {
    return events;
  }`;

export function report(exports, memoryMib) {
  for (let call = 0; call < 200; call++) exports.reject();
  console.log(`events for 200 rejections: ${exports.countEvents()}`);
  console.log(`memory after 200 rejections with 1 MiB: ${memoryMib()} MiB`);
}
