/**
 * A guest can wait for all its promise jobs only with a timer, which is slow. Run it with
 * `node run.mjs event-loop.mjs`.
 */

export const world = "export handle-batch: func(items: u32, wait: bool) -> u32;";

export const source = `
  // Returns the number of jobs that have run before the next item began.
  export async function handleBatch(items, wait) {
    let current;
    let inTime = 0;
    for (let item = 0; item < items; item++) {
      current = item;
      JSON.stringify(JSON.parse('{"id": 1, "name": "a small record"}'));
      Promise.resolve().then(() => { if (current === item) inTime++; });
      if (wait) await new Promise((resolve) => setTimeout(resolve));
    }
    return inTime;
  }`;

const ITEMS = 2000;

function measure(exports, wait) {
  let fastestMs = Infinity;
  for (let round = 0; round < 10; round++) {
    const start = performance.now();
    exports.handleBatch(ITEMS, wait);
    fastestMs = Math.min(fastestMs, performance.now() - start);
  }
  return fastestMs;
}

export function report(exports) {
  console.log(`jobs in time without a timer: ${exports.handleBatch(ITEMS, false)} of ${ITEMS}`);
  console.log(`jobs in time with a timer: ${exports.handleBatch(ITEMS, true)} of ${ITEMS}`);
  const slowdown = measure(exports, true) / measure(exports, false);
  console.log(`slowdown by the timer: ${slowdown.toFixed(2)} times`);
}
