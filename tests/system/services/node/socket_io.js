// Usage: node socket_io.js REDIS_URL channels|streams. Starts two socket.io servers with a client each, and prints as
// JSON what the first server learns of the second and of its client.
const { once } = require("node:events");
const { createServer } = require("node:http");
const { createClient } = require("redis");
const { Server } = require("socket.io");
const { io } = require("socket.io-client");

const [url, kind] = process.argv.slice(2);
const MESSAGES = 250;

async function createAdapter() {
  const client = await createClient({ url }).connect();
  if (kind === "streams") {
    return require("@socket.io/redis-streams-adapter").createAdapter(client);
  }
  return require("@socket.io/redis-adapter").createAdapter(client, await client.duplicate().connect());
}

async function startNode() {
  const http = createServer().listen(0, "127.0.0.1");
  await once(http, "listening");
  const server = new Server(http, { adapter: await createAdapter() });
  server.on("connection", (socket) => socket.join("room:1"));
  server.on("ping", (reply) => reply("pong"));

  const client = io(`http://127.0.0.1:${http.address().port}`);
  client.on("confirm", (reply) => reply("ok"));
  await once(client, "connect");
  return { server, client };
}

async function main() {
  const first = await startNode();
  const second = await startNode();

  // The adapters subscribe in the background, and do not report when they have.
  const probing = setInterval(() => first.server.emit("probe"), 100);
  await once(second.client, "probe");
  clearInterval(probing);
  while ((await first.server.of("/").adapter.serverCount()) < 2);

  const received = [];
  second.client.on("number", (number) => received.push(number));
  for (let number = 0; number < MESSAGES; number++) {
    first.server.to("room:1").emit("number", number);
  }
  first.server.to("room:1").emit("done", Buffer.from([0, 255]));
  await once(second.client, "done");

  const sockets = (await first.server.fetchSockets()).length;
  const acks = await first.server.timeout(60_000).emitWithAck("confirm");
  const servers = await first.server.serverSideEmitWithAck("ping");
  console.log(JSON.stringify({ sockets, received, acks, servers }));
  process.exit(0);
}

main();
