// Confluent's JavaScript serializers as a registry client. The protocol is described in ../registry_clients.py.
const fs = require('fs');
const sr = require('@confluentinc/schemaregistry');
const { createFileRegistry, fromBinary, fromJson } = require('@bufbuild/protobuf');
const { FileDescriptorSetSchema } = require('@bufbuild/protobuf/wkt');

const { url, jobs } = JSON.parse(fs.readFileSync(0, 'utf8'));
const VALUE = sr.SerdeType.VALUE;

async function write(client, job) {
  if (job.type === 'PROTOBUF') {
    const registry = createFileRegistry(fromBinary(FileDescriptorSetSchema, Buffer.from(job.descriptors, 'base64')));
    const type = registry.getMessage('shop.Order');
    const serializer = new sr.ProtobufSerializer(client, VALUE, { autoRegisterSchemas: true });
    serializer.registry.add(type);
    return serializer.serialize(job.topic, fromJson(type, job.value));
  }
  const { name, subject, schema } = job.reference;
  const { version } = await client
    .register(subject, { schemaType: job.type, schema })
    .then(() => client.getLatestSchemaMetadata(subject));
  const references = [{ name, subject, version }];
  const useSchemaId = await client.register(`${job.topic}-value`, { schemaType: job.type, schema: job.schema, references });
  const Serializer = job.type === 'AVRO' ? sr.AvroSerializer : sr.JsonSerializer;
  return new Serializer(client, VALUE, { useSchemaId, validate: true }).serialize(job.topic, job.value);
}

async function read(client, job) {
  const Deserializer = { AVRO: sr.AvroDeserializer, PROTOBUF: sr.ProtobufDeserializer, JSON: sr.JsonDeserializer }[job.type];
  const deserializer = new Deserializer(client, VALUE, { validate: true });
  const value = await deserializer.deserialize(job.topic, Buffer.from(job.bytes, 'base64'));
  return JSON.parse(JSON.stringify(value, (key, each) => (key.startsWith('$') ? undefined : each)));
}

async function run(job) {
  const client = new sr.SchemaRegistryClient({ baseURLs: [url] });
  try {
    return job.bytes ? { value: await read(client, job) } : { bytes: (await write(client, job)).toString('base64') };
  } catch (error) {
    return { status: error.status, error: error.stack };
  }
}

(async () => {
  const results = [];
  for (const job of jobs) results.push(await run(job));
  console.log(JSON.stringify(results));
})();
