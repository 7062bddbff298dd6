const { readFileSync } = require("node:fs");
const { Kafka, logLevel } = require("kafkajs");

const { KAFKA_BOOTSTRAP, KAFKA_CA, KAFKA_USER, KAFKA_PASSWORD } = process.env;
const security = KAFKA_USER && {
  ssl: { ca: readFileSync(KAFKA_CA) },
  sasl: { mechanism: "scram-sha-512", username: KAFKA_USER, password: KAFKA_PASSWORD },
};
const kafka = new Kafka({ brokers: KAFKA_BOOTSTRAP.split(","), logLevel: logLevel.ERROR, ...security });

async function main() {
  const producer = kafka.producer();
  await producer.connect();
  await producer.send({ topic: "hello-node", messages: [{ value: "hello" }] });
  await producer.disconnect();

  const consumer = kafka.consumer({ groupId: "hello-node" });
  await consumer.connect();
  await consumer.subscribe({ topics: ["hello-node"], fromBeginning: true });
  const { message } = await new Promise((resolve) => consumer.run({ eachMessage: resolve }));
  console.log(message.value.toString());
  await consumer.disconnect();
}

main();
