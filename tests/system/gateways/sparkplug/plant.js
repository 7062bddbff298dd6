// A Sparkplug B edge node from Eclipse Tahu, or a host application that watches it.
//   node plant.js edge URL GROUP ROUNDS    publishes births and data, and again for each rebirth command
//   node plant.js host URL GROUP           prints the type and sequence number of each message
// The host commands one rebirth, after it has received a data message with the value `last`.

const mqtt = require("mqtt");
const { newClient } = require("sparkplug-client");
const payloads = require("sparkplug-payload").get("spBv1.0");

const [role, serverUrl, groupId, rounds] = process.argv.slice(2);
const DEVICES = ["press", "oven", "belt", "robot", "scale"];

function payload(value, name = "state", type = "String") {
  return { timestamp: Date.now(), metrics: [{ name, type, value }] };
}

function edge() {
  const node = newClient({ serverUrl, groupId, edgeNode: "line", clientId: groupId, username: null, password: null });

  function publishAll() {
    node.publishNodeBirth(payload("born"));
    for (const device of DEVICES) node.publishDeviceBirth(device, payload("born"));
    for (let round = 0; round < Number(rounds); round++) {
      node.publishNodeData(payload("running"));
      for (const device of DEVICES) node.publishDeviceData(device, payload("running"));
    }
    node.publishNodeData(payload("last"));
  }

  node.on("birth", publishAll);
  node.on("ncmd", publishAll);
}

function host() {
  const client = mqtt.connect(serverUrl);
  let hasCommanded = false;

  client.subscribe(`spBv1.0/${groupId}/#`, () => console.log("subscribed"));
  client.on("message", (topic, bytes) => {
    const type = topic.split("/")[2];
    const { seq, metrics } = payloads.decodePayload(bytes);
    if (type === "NCMD") return;
    console.log(type === "NDEATH" ? type : `${type} ${seq}`);

    if (metrics[0].value === "last" && !hasCommanded) {
      hasCommanded = true;
      const rebirth = payloads.encodePayload(payload(true, "Node Control/Rebirth", "Boolean"));
      client.publish(`spBv1.0/${groupId}/NCMD/line`, Buffer.from(rebirth));
    }
  });
}

({ edge, host })[role]();
