// BullMQ's producer and workers. bench/runner/jobs.py describes the arguments and the output.
const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");

const [role, workers, jobMs, ...ports] = process.argv.slice(2);
const servers = ports.map((port) => ({ host: "127.0.0.1", port: +port }));
const connection = servers.length > 1 ? { name: "catena", sentinels: servers } : servers[0];

async function produce(queue, numbers) {
  for await (const number of numbers) {
    await queue.add("report", { number }, { removeOnComplete: true }).then(
      () => console.log(`confirmed ${number}`),
      (error) => console.log(`failed ${number} ${error}`),
    );
  }
}

async function report(job) {
  if (+jobMs) await sleep(+jobMs);
  console.log(`done ${job.data.number}`);
}

if (role === "work") {
  for (let worker = 0; worker < +workers; worker++) {
    new Worker("jobs", report, { connection }).on("error", console.error);
  }
} else {
  const queue = new Queue("jobs", { connection }).on("error", console.error);
  const numbers = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
  // One job at a time would leave the workers idle.
  for (let worker = 0; worker < +workers; worker++) produce(queue, numbers);
}
