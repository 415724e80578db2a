// Runs BullMQ's jobs, events, priorities, delays, retries and flows, on two nodes.
const assert = require("node:assert/strict");
const { FlowProducer, Queue, QueueEvents, Worker } = require("bullmq");

const queueName = "jobs";
const [first, second] = process.argv
  .slice(2)
  .map((port) => ({ connection: { host: "127.0.0.1", port: +port, db: 4 } }));

async function work(job) {
  if (job.attemptsMade + 1 < job.opts.attempts) throw new Error("try again");
  const children = Object.values(await job.getChildrenValues());
  return children.reduce((sum, value) => sum + value, job.data.number);
}

async function main() {
  const queue = new Queue(queueName, first);
  const events = new QueueEvents(queueName, { ...first, lastEventId: "0" });
  new Worker(queueName, work, { ...second, concurrency: 2 });

  for (const [number, options] of [{}, { priority: 3 }, { delay: 10 }, { attempts: 2 }].entries()) {
    const job = await queue.add("sum", { number }, options);
    assert.equal(await job.waitUntilFinished(events), number);
  }
  const step = (number, children) => ({ name: "sum", queueName, data: { number }, children });
  const { job } = await new FlowProducer(first).add(step(1, [step(10), step(100)]));
  assert.equal(await job.waitUntilFinished(events), 111);
  assert.deepEqual([await queue.getCompletedCount(), await queue.count()], [7, 0]);
  console.log("ok");
  process.exit(0);
}

main();
