// Writes through ioredis and node-redis until it is killed:
// follow_sentinels.cjs CA_FILE TOKEN_FILE PORT...
// After a write on another node than the last one, it prints the client's name and the node's port.
const { readFileSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const Redis = require("ioredis");
const { createSentinel } = require("redis");

const [caFile, tokenFile, ...ports] = process.argv.slice(2);
const ca = readFileSync(caFile);
const password = readFileSync(tokenFile, "utf8").trim();
const nodes = ports.map((port) => ({ host: "127.0.0.1", port: +port }));
const timeout = 2000;

async function follow(name, client, write, connect) {
  const report = (error) => console.error(`${name}: ${error}`);
  client.on("error", report);
  await connect?.();
  for (let last; ; await sleep(100)) {
    try {
      const [, port] = /tcp_port:(\d+)/.exec(await write());
      if (port !== last) console.error(`${name} wrote at ${port}`);
      last = port;
    } catch (error) {
      report(error);
    }
  }
}

for (const [name, options] of [
  ["ioredis", { failoverDetector: true }],
  ["ioredis/one-sentinel", { sentinels: nodes.slice(0, 1) }],
  ["ioredis/replica", { role: "slave", enableReadyCheck: false }],
]) {
  const io = new Redis({
    name: "catena",
    sentinels: nodes,
    socketTimeout: timeout,
    connectTimeout: timeout,
    sentinelCommandTimeout: timeout,
    password,
    sentinelPassword: password,
    tls: { ca },
    sentinelTLS: { ca },
    enableTLSForSentinelMode: true,
    ...options,
  });
  follow(name, io, async () => (await io.multi().set(name, 1).info("server").exec())[1][1]);
}

for (const RESP of [2, 3]) {
  const socket = { tls: true, ca, socketTimeout: timeout, connectTimeout: timeout };
  const options = { password, socket, pingInterval: timeout / 4 };
  const client = createSentinel({
    name: "catena",
    sentinelRootNodes: nodes,
    sentinelClientOptions: options,
    nodeClientOptions: options,
    RESP,
  });
  const write = async () => (await client.multi().set("node", "1").info("server").exec())[1];
  follow(`node-redis/${RESP}`, client, write, () => client.connect());
}
