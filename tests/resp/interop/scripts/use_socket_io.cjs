// Joins two Socket.IO servers through two nodes, with broadcasts and requests between them.
const assert = require("node:assert/strict");
const { once } = require("node:events");
const { createServer } = require("node:http");
const { setTimeout: sleep } = require("node:timers/promises");
const { createAdapter } = require("@socket.io/redis-adapter");
const Redis = require("ioredis");
const { Server } = require("socket.io");
const { io } = require("socket.io-client");

async function serve(port) {
  const [publisher, subscriber] = [0, 1].map(() => new Redis(+port, "127.0.0.1"));
  await subscriber.ping();
  const adapter = createAdapter(publisher, subscriber, { requestsTimeout: 600_000 });
  const server = new Server(createServer().listen(0, "127.0.0.1"), { adapter });
  // This reply follows those to the adapter's subscriptions.
  await Promise.all([subscriber.ping(), once(server.httpServer, "listening")]);
  server.on("connection", (socket) => socket.join("room"));
  return server;
}

async function main() {
  const [first, second] = await Promise.all(process.argv.slice(2).map(serve));
  const url = `http://127.0.0.1:${second.httpServer.address().port}`;
  const client = io(url, { transports: ["websocket"] });
  await once(client, "connect");

  const [sent, received] = [["text", Buffer.from([0, 255]), ...Array(20).keys()], []];
  client.on("news", (item) => received.push(item));
  first.to("elsewhere").emit("news", "for another room");
  for (const item of sent) first.to("room").emit("news", item);
  first.emit("end");
  await once(client, "end");
  assert.deepEqual(received, sent);

  // A request waits for as many servers as PUBSUB NUMSUB counts, which leaves out a slow node.
  let sockets;
  while ((sockets = await first.in("room").fetchSockets()).length === 0) await sleep(50);
  assert.deepEqual(Array.from(sockets, ({ id }) => id), [client.id]);
  console.log("ok");
  process.exit(0);
}

main();
