// KafkaJS behind the command line that drivers.py describes.
const fs = require("node:fs");
const { CompressionTypes, Kafka, logLevel } = require("kafkajs");

const [action, bootstrap, topic, argument] = process.argv.slice(2);
const kafka = new Kafka({
  brokers: bootstrap.split(","),
  logLevel: logLevel.ERROR,
  logCreator: () => (entry) => console.error(entry.log),
});
({ produce, consume })[action](argument);

async function produce(codec) {
  const messages = fs.readFileSync(0, "utf8").split("\n").filter(Boolean).map((line) => {
    const [key, value] = line.split("\t");
    return { key, value: value || null, headers: { codec } };
  });
  const compression = { none: CompressionTypes.None, gzip: CompressionTypes.GZIP }[codec];
  const producer = kafka.producer({ idempotent: true });
  await producer.connect();
  await producer.send({ topic, messages, compression });
  await producer.disconnect();
}

async function consume(count) {
  const consumer = kafka.consumer({ groupId: topic, maxWaitTimeInMs: 100 });
  await consumer.connect();
  await consumer.subscribe({ topic, fromBeginning: true });
  let left = Number(count);
  await new Promise((resolve, reject) => {
    consumer.on(consumer.events.CRASH, ({ payload }) => payload.restart || reject(payload.error));
    consumer.run({
      eachMessage: async ({ partition, message: { timestamp, offset, headers, key, value } }) => {
        const pairs = Object.entries(headers).map((pair) => pair.join("="));
        console.log([timestamp, partition, offset, pairs, key, value ?? "NULL"].join("\t"));
        if (--left === 0) resolve();
      },
    });
  });
  await consumer.disconnect();
}
