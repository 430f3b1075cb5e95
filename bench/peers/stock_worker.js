"use strict";
// Runs node redlock contenders for the stock benchmark in one process; see NodeJsContenderGroup in
// bench/stock/worker.py.

const { Redlock, clock, connect, holder, lines, run, sleep, tell, warmUp } = require("./node_redlock.js");

async function contend(lock, shelf, job, market) {
  const sold = [];
  const waits = [];
  let gaveUp = 0;
  let unreleased = 0;
  let asked = clock();
  while (!market.closed && clock() < market.until && sold.length < job.max_sales) {
    if (!(await lock.acquire())) {
      gaveUp += 1;
      continue;
    }
    const waited = clock() - asked;
    try {
      const left = Number(await shelf.get(job.stock));
      if (left > 0) {
        await shelf.set(job.stock, left - 1);
        sold.push(Number(clock()));
        waits.push(Number(waited));
      } else {
        market.closed = true;
      }
    } finally {
      if (!(await lock.release())) unreleased += 1;
    }
    asked = clock();
  }
  return { sold_ns: sold, wait_ns: waits, gave_up: gaveUp, unreleased };
}

run(async () => {
  const input = lines();
  const job = JSON.parse(await input.next());
  const urls = job.nodes.map((node) => node.url);
  const redlock = new Redlock(await connect(urls));
  const [shelf] = await connect(urls.slice(0, 1));
  const numbers = Array.from({ length: job.size }, (_, number) => number);
  await Promise.all(numbers.map((number) => warmUp(holder(redlock, `${job.key}:${number}`))));
  tell({ versions: "" });
  const times = JSON.parse(await input.next());
  const start = BigInt(times.start_ns);
  const market = { until: BigInt(times.end_ns), closed: false };
  while (clock() < start) await sleep(Number(start - clock()) / 1e6); // timers can fire early
  tell(await Promise.all(numbers.map(() => contend(holder(redlock, job.key), shelf, job, market))));
});
