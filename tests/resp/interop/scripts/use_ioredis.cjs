// Uses ioredis against two nodes: use_ioredis.cjs PORT PORT.
const assert = require("node:assert/strict");
const Redis = require("ioredis");

async function main() {
  const [a, b] = process.argv.slice(2).map((port) => new Redis(+port, "127.0.0.1", { db: 7 }));

  await a.ping();
  assert.ok((await a.info()).split("\r\n").includes("role:master"));

  const binary = Buffer.from([0, 255, 13, 10]);
  assert.equal(await a.set("key", binary, "EX", 600), "OK");
  assert.deepEqual(await b.getBuffer("key"), binary);
  assert.equal(await b.set("key", "other", "NX"), null);

  const numbers = Array.from({ length: 200 }, (_, i) => i + 1);
  assert.deepEqual(await Promise.all(numbers.map(() => a.incr("count"))), numbers);
  const [failed, read] = await b.pipeline().incr("key").get("count").exec();
  assert.match(failed[0].message, /not an integer/);
  assert.deepEqual(read, [null, "200"]);

  assert.deepEqual(await a.multi().set("x", 1).incr("x").exec(), [[null, "OK"], [null, 2]]);
  await a.watch("x");
  await b.set("x", 5);
  assert.equal(await a.multi().set("x", "lost").exec(), null);

  a.defineCommand("double", {
    numberOfKeys: 1,
    lua: "return redis.call('incrby', KEYS[1], redis.call('get', KEYS[1]))",
  });
  // The first call is an EVAL and the second an EVALSHA.
  assert.deepEqual([await a.double("x"), await a.double("x")], [10, 20]);

  const keys = await b.scanStream({ count: 1 }).toArray();
  assert.deepEqual(keys.flat().sort(), ["count", "key", "x"]);
  assert.deepEqual(await Promise.all([a.quit(), b.quit()]), ["OK", "OK"]);
  console.log("ok");
}

main();
