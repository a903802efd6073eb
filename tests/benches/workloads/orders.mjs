// The logic of `languages/typescript` in Node, from bytes to bytes. `modules.py` runs this.

import { json } from "node:stream/consumers";

const WARM_UP_TIMES = 20;
const task = await json(process.stdin);
const encoder = new TextEncoder();
const decoder = new TextDecoder();
const records = task.records.map(([key, value]) => [key, encoder.encode(value)]);
const counts = new Map();

function handle([key, value]) {
  const order = JSON.parse(decoder.decode(value));
  const count = (counts.get(key) ?? 0) + 1;
  counts.set(key, count);
  return encoder.encode(JSON.stringify({ count, id: order.id }));
}

function run(times) {
  let outputs;
  counts.clear();
  for (let time = 0; time < times; time++) outputs = records.map(handle);
  return outputs.map((output) => decoder.decode(output));
}

run(WARM_UP_TIMES);
const before = process.cpuUsage();
const outputs = run(task.times);
const { user, system } = process.cpuUsage(before);
console.log(JSON.stringify({ cpu_s: (user + system) / 1e6, outputs }));
