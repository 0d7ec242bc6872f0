// The client KafkaJS. ../__init__.py describes the argument, the input and the output.
const { randomUUID } = require("node:crypto");
const { createInterface } = require("node:readline");
const { CompressionTypes, Kafka, Partitioners } = require("kafkajs");

const job = JSON.parse(process.argv[2]);
const { topic } = job;
const kafka = new Kafka({
  brokers: job.servers,
  sasl: job.password ? { mechanism: "plain", username: "app", password: job.password } : undefined,
  // Its own logger also writes to the standard output.
  logCreator: () => (entry) => console.error(JSON.stringify(entry.log)),
});

function report(value) {
  console.log(JSON.stringify(value));
}

async function reportRecord({ partition, message }) {
  const [key, value] = [message.key, message.value].map((data) => data?.toString() ?? null);
  report({ partition, offset: Number(message.offset), key, value });
}

async function produce() {
  const producer = kafka.producer({
    createPartitioner: Partitioners.DefaultPartitioner,
    idempotent: job.idempotent,
  });
  await producer.connect();
  for await (const line of createInterface({ input: process.stdin })) {
    try {
      await producer.send({ topic, messages: JSON.parse(line), compression: CompressionTypes.GZIP });
      report([]);
    } catch (error) {
      report([error.type ?? error.name]);
    }
  }
  await producer.disconnect();
}

async function subscribed(groupId) {
  // disconnect() waits for the fetches under way, by default for 5 seconds.
  const consumer = kafka.consumer({ groupId, maxWaitTimeInMs: 500 });
  await consumer.connect();
  await consumer.subscribe({ topic, fromBeginning: true });
  return consumer;
}

// KafkaJS reads only in groups.
async function consume() {
  const consumer = await subscribed(randomUUID());
  // An earlier seek is lost if the consumer restarts because its coordinator is not ready.
  const stopListening = consumer.on(consumer.events.GROUP_JOIN, () => {
    stopListening();
    consumer.seek({ topic, partition: 0, offset: String(job.offset) });
  });
  await consumer.run({ eachMessage: reportRecord });
}

async function group() {
  const consumer = await subscribed(job.group);
  let reported = 0;
  await new Promise((resolve, reject) => {
    const eachMessage = async (delivery) => {
      await reportRecord(delivery);
      if (++reported === job.count) resolve();
    };
    consumer.run({ eachMessage }).catch(reject);
  });
  await consumer.disconnect();
}

({ produce, consume, group })[job.action]();
