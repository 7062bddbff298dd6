// Tests kafkajs transactions. The scenario is described in python/transactions.py.
const { Kafka, logLevel } = require("kafkajs");

const [bootstrap] = process.argv.slice(2);
const topic = `${process.env.RUN || "run"}-kafkajs-transactions`;
const PARTITIONS = [0, 1, 2];
const EACH = 20;
const kafka = new Kafka({ brokers: [bootstrap], logLevel: logLevel.NOTHING });
const values = (word) => Array.from({ length: EACH }, (_, i) => `${word} ${i}`);

// Begins a transaction, writes records to each partition, and adds an offset for the group named after the topic.
async function write(producer, word, offset) {
  const transaction = await producer.transaction();
  const messages = PARTITIONS.flatMap((partition) => values(word).map((value) => ({ partition, value })));
  await transaction.send({ topic, messages });
  const partitions = [{ partition: 0, offset: String(offset) }];
  await transaction.sendOffsets({ consumerGroupId: topic, topics: [{ topic, partitions }] });
  return transaction;
}

// kafkajs cannot detect the end of a partition, so consume until the expected number of records has arrived.
async function compare(readUncommitted, ...words) {
  const wanted = words.flatMap(values);
  const groupId = `${topic}-${readUncommitted}-${words.length}`;
  const consumer = kafka.consumer({ groupId, readUncommitted, maxWaitTimeInMs: 100 });
  const got = PARTITIONS.map(() => []);
  await consumer.connect();
  await consumer.subscribe({ topics: [topic], fromBeginning: true });
  await new Promise((resolve, reject) => {
    setTimeout(() => reject(new Error(`after 20 s: ${JSON.stringify(got)}`)), 20000).unref();
    const eachMessage = async ({ partition, message }) => {
      got[partition].push(message.value.toString());
      if (got.every((each) => each.length >= wanted.length)) resolve();
    };
    consumer.run({ eachMessage }).catch(reject);
  });
  await consumer.disconnect();
  const same = got.every((each) => JSON.stringify(each) === JSON.stringify(wanted));
  if (!same) throw new Error(`${readUncommitted ? "everything" : "committed"}: ${JSON.stringify(got)}`);
}

async function main() {
  const admin = kafka.admin();
  await admin.connect();
  await admin.createTopics({ topics: [{ topic, numPartitions: PARTITIONS.length }] });
  const options = { transactionalId: topic, idempotent: true, maxInFlightRequests: 1, retry: { retries: 5 } };
  const [first, second] = [kafka.producer(options), kafka.producer(options)];
  await first.connect();
  await (await write(first, "kept", 5)).commit();
  await (await write(first, "dropped", 9)).abort();
  await (await write(first, "also kept", 7)).commit();
  await compare(false, "kept", "also kept");
  await compare(true, "kept", "dropped", "also kept");
  const late = await write(first, "late", 11);
  await second.connect();
  const last = await write(second, "last", 8);
  const fenced = await late.commit().then(() => null, (error) => error);
  if (!fenced) throw new Error("the first producer was not fenced");
  if (!/PRODUCER_(FENCED|EPOCH)/.test(fenced.type)) throw fenced;
  await last.commit();
  await compare(false, "kept", "also kept", "last");
  const [committed] = await admin.fetchOffsets({ groupId: topic, topics: [topic] });
  const { offset } = committed.partitions.find(({ partition }) => partition === 0);
  if (offset !== "8") throw new Error(`committed offset is ${offset}, expected 8`);
}

main().then(
  () => console.log("PASS kafkajs transactions"),
  (error) => console.log(`FAIL kafkajs transactions: ${error.type || ""} ${error}`),
).then(() => process.exit(0));
