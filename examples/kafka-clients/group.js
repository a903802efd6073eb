// Two members of a consumer group that read the module's output: `node group.js BROKER`. Exits after two idle seconds.
const { Kafka, logLevel } = require("kafkajs");

const kafka = new Kafka({ clientId: "notifier", brokers: [process.argv[2]], logLevel: logLevel.ERROR });
const members = ["anna", "ben"];
let last = Date.now();
let count = 0;

async function join(name) {
  const consumer = kafka.consumer({ groupId: "notifiers" });
  await consumer.connect();
  await consumer.subscribe({ topics: ["triage.issues", "triage.pull_requests"], fromBeginning: true });
  await consumer.run({
    // The offset is committed after this has returned.
    eachMessage: async ({ topic, message }) => {
      last = Date.now();
      count += 1;
      if (count <= 5) console.log(`${name}: ${topic} ${message.key}`);
    },
  });
  return consumer;
}

(async () => {
  const consumers = await Promise.all(members.map(join));
  while (count === 0 || Date.now() - last < 2000) {
    if (Date.now() - last > 30000) throw new Error("timed out waiting for records");
    await new Promise((resolve) => setTimeout(resolve, 100));
  }
  await Promise.all(consumers.map((consumer) => consumer.disconnect()));
  console.log(`${members.join(" and ")} have read ${count} records`);
})().catch((error) => {
  console.error(error.message);
  process.exit(1);
});
