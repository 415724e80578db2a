// Uses node-redis against two nodes: use_node_redis.cjs PORT PORT.
const assert = require("node:assert/strict");
const { createClient, WatchError } = require("redis");

async function main() {
  const [first, second] = process.argv.slice(2).map((port) => `redis://127.0.0.1:${port}/8`);
  const a = await createClient({ url: first }).connect();
  const b = await createClient({ url: second, RESP: 2 }).connect();

  assert.equal(await a.set("key", "välue", { expiration: { type: "EX", value: 600 } }), "OK");
  assert.equal(await b.get("key"), "välue");
  assert.equal(await b.set("key", "other", { condition: "NX" }), null);
  assert.deepEqual(await a.mGet(["key", "absent"]), ["välue", null]);

  const numbers = Array.from({ length: 200 }, (_, i) => i + 1);
  assert.deepEqual(await Promise.all(numbers.map(() => a.incr("count"))), numbers);

  assert.deepEqual(await a.multi().set("x", "1").incr("x").exec(), ["OK", 2]);
  await a.watch("x");
  await b.set("x", "5");
  await assert.rejects(a.multi().set("x", "lost").exec(), WatchError);

  // A script that one node has loaded runs on every node.
  const sha = await a.scriptLoad("return redis.call('incrby', KEYS[1], ARGV[1])");
  assert.equal(await b.evalSha(sha, { keys: ["x"], arguments: ["2"] }), 7);

  const keys = [];
  for await (const page of a.scanIterator({ COUNT: 1 })) keys.push(...page);
  assert.deepEqual(keys.sort(), ["count", "key", "x"]);
  await Promise.all([a.close(), b.close()]);
  console.log("ok");
}

main();
