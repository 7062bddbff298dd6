// Tests kafkajs with every codec and acks level, then consumes the records in a group. The runner also reads them
// with librdkafka and compares them byte for byte.
const fs = require("fs");
const { Kafka, CompressionTypes, CompressionCodecs, logLevel } = require("kafkajs");
const snappy = require("snappyjs");
const lz4 = require("lz4-napi");
const zstd = require("@bokuweb/zstd-wasm");

const [bootstrap] = process.argv.slice(2);
const run = process.env.RUN || "run";
const bytes = (text) => (text === null ? null : Buffer.from(text, "base64"));
const codec = (compress) => () => ({ compress: async (encoder) => Buffer.from(compress(encoder.buffer)) });
CompressionCodecs[CompressionTypes.Snappy] = codec((b) => snappy.compress(b));
CompressionCodecs[CompressionTypes.LZ4] = codec((b) => lz4.compressFrameSync(b));
CompressionCodecs[CompressionTypes.ZSTD] = codec((b) => zstd.compress(b));
const all = {
  none: CompressionTypes.None,
  gzip: CompressionTypes.GZIP,
  snappy: CompressionTypes.Snappy,
  lz4: CompressionTypes.LZ4,
  zstd: CompressionTypes.ZSTD,
};
const words = (variable, otherwise) => (process.env[variable] || otherwise).split(" ");
const types = Object.fromEntries(words("CODECS", Object.keys(all).join(" ")).map((name) => [name, all[name]]));
const levels = words("ACKS", "0 1 all").map((acks) => (acks === "all" ? -1 : Number(acks)));

// Returns the TLS and SASL options if SASL_MECHANISM is set.
function secured() {
  const { SASL_MECHANISM, SASL_USER, SASL_PASSWORD, SASL_TOKEN, SSL_CA } = process.env;
  if (!SASL_MECHANISM) return {};
  const who =
    SASL_MECHANISM === "OAUTHBEARER"
      ? { oauthBearerProvider: async () => ({ value: SASL_TOKEN }) }
      : { username: SASL_USER, password: SASL_PASSWORD };
  return { ssl: { ca: [fs.readFileSync(SSL_CA, "utf8")] }, sasl: { mechanism: SASL_MECHANISM.toLowerCase(), ...who } };
}

// kafkajs stores headers in an object: a repeated header is an array, and a null value cannot be represented.
function headers(pairs) {
  const all = {};
  for (const [name, value] of pairs) {
    const data = value === null ? Buffer.alloc(0) : bytes(value);
    all[name] = name in all ? [].concat(all[name], [data]) : data;
  }
  return all;
}

// Consumes the topics in one group, then checks the committed offsets with the admin client.
async function readInGroup(kafka, admin, messages) {
  const levels = ["0", "1", "all"];
  // kafkajs has built-in decompression only for these codecs; the others are registered for compression only.
  const plain = ["none", "gzip"].flatMap((name) => levels.map((acks) => `${run}-kafkajs-${name}-${acks}`));
  const groupId = `${run}-kafkajs`;
  try {
    const consumer = kafka.consumer({ groupId });
    await consumer.connect();
    await consumer.subscribe({ topics: plain, fromBeginning: true });
    const got = {};
    await new Promise((resolve, reject) => {
      setTimeout(() => reject(new Error(`after 60 s: ${JSON.stringify(got)}`)), 60000);
      const eachMessage = async ({ topic, message }) => {
        const at = (got[topic] = (got[topic] || 0) + 1);
        if (!same(message.value, messages[at - 1].value)) reject(new Error(`${topic}: value ${at} differs`));
        if (plain.every((name) => got[name] === messages.length)) resolve();
      };
      consumer.run({ eachMessage }).catch(reject);
    });
    await consumer.disconnect();
    const offsets = await admin.fetchOffsets({ groupId, topics: plain });
    const all = offsets.every(({ partitions }) => partitions[0].offset === String(messages.length));
    if (!all) throw new Error(`committed: ${JSON.stringify(offsets)}`);
    console.log("PASS kafkajs group");
  } catch (error) {
    console.log(`FAIL kafkajs group: ${error}`);
  }
}

const same = (a, b) => (a === null || b === null ? a === b : Buffer.compare(a, b) === 0);

// Waits until the leader knows a new topic. Before that it rejects records, which acks=0 does not notice.
async function awaitLeader(admin, topic) {
  for (const deadline = Date.now() + 60000; ; ) {
    try {
      return await admin.fetchTopicOffsets(topic);
    } catch (error) {
      if (Date.now() > deadline) throw error;
      await new Promise((resolve) => setTimeout(resolve, 20));
    }
  }
}

async function main() {
  await zstd.init();
  const lines = fs.readFileSync(process.env.VECTORS, "utf8").trim().split("\n").map((l) => JSON.parse(l));
  const messages = lines.map((r) => ({
    key: bytes(r.key),
    value: bytes(r.value),
    headers: headers(r.headers),
    timestamp: String(r.timestamp),
    partition: 0,
  }));
  const kafka = new Kafka({ ...secured(), brokers: [bootstrap], logLevel: logLevel.NOTHING });
  const admin = kafka.admin();
  await admin.connect();
  for (const name of Object.keys(types)) {
    for (const acks of levels) {
      const label = acks === -1 ? "all" : String(acks);
      const topic = `${run}-kafkajs-${name}-${label}`;
      try {
        await admin.createTopics({ topics: [{ topic, numPartitions: 1 }] });
        if (Number(process.env.NODE_COUNT) > 1) await awaitLeader(admin, topic);
        const producer = kafka.producer({ idempotent: acks === -1 && name === "none" });
        await producer.connect();
        await producer.send({ topic, acks, compression: types[name], messages });
        await producer.disconnect();
        console.log(`PASS kafkajs ${name} acks=${label}`);
      } catch (error) {
        console.log(`FAIL kafkajs ${name} acks=${label}: ${error}`);
      }
    }
  }
  // The group test needs the topics of the full matrix.
  if (!process.env.CODECS) await readInGroup(kafka, admin, messages);
  await admin.disconnect();
  process.exit(0);
}

main();
