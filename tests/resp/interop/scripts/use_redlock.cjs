// Uses Redlock against two nodes: use_redlock.cjs PORT PORT. A cluster counts as one Redis server.
const assert = require("node:assert/strict");
const Redis = require("ioredis");
const Redlock = require("redlock");

const TTL_MS = 600_000;

async function main() {
  const clients = process.argv.slice(2).map((port) => new Redis(+port, "127.0.0.1", { db: 9 }));
  const [a, b] = clients.map((client) => new Redlock([client], { retryCount: 0 }));

  const lock = await a.lock(["one", "two"], TTL_MS);
  await assert.rejects(b.lock("two", TTL_MS), Redlock.LockError);
  await lock.extend(2 * TTL_MS);
  assert.ok((await clients[1].pttl("one")) > TTL_MS);
  await lock.unlock();
  assert.equal(await clients[1].exists("one", "two"), 0);

  // The first holder never unlocks, so the others get the lock when it expires.
  await b.lock("counter", 300);
  const count = async (client) => {
    const redlock = new Redlock([client], { retryCount: -1, retryDelay: 10, retryJitter: 5 });
    for (let i = 0; i < 5; i++) {
      const held = await redlock.lock("counter", TTL_MS);
      await client.set("count", Number(await client.get("count")) + 1);
      await held.unlock();
    }
  };
  await Promise.all([...clients, ...clients].map(count));
  assert.equal(await clients[0].get("count"), "20");
  await Promise.all([a.quit(), b.quit()]);
  console.log("ok");
}

main();
