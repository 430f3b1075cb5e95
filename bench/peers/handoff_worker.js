"use strict";
// One contender that uses node redlock. It follows the protocol and hold order of bench/handoff/worker.py.

const fs = require("node:fs");
const { Redlock, clock, connect, holder, lines, run, sleep, tell, versions, warmUp } = require("./node_redlock.js");

// Indexes into the shared-memory array. They must match bench/baselines/handoff_board.py.
const [HELD, REQUESTED, REQUESTED_NS, WAITER, RELEASED, RELEASED_NS, LAST, UNTIL_NS, JITTER_NS] = Array(9).keys();
const MIN_WAIT_NS = 3_000_000;
const TIMEOUT_MS = 30_000;

class Board {
  constructor(path) {
    this.file = fs.openSync(path, "r+");
    this.cell = Buffer.alloc(8);
  }
  get(at) {
    fs.readSync(this.file, this.cell, 0, 8, 8 * at);
    return Number(this.cell.readBigInt64LE());
  }
  set(at, value) {
    this.cell.writeBigInt64LE(BigInt(value));
    fs.writeSync(this.file, this.cell, 0, 8, 8 * at);
  }
  waits(holdIndex) {
    return (
      this.get(REQUESTED) === holdIndex &&
      Number(clock()) - this.get(REQUESTED_NS) >= MIN_WAIT_NS &&
      / S [^)]*$/.test(fs.readFileSync(`/proc/${this.get(WAITER)}/stat`, "latin1"))
    );
  }
}

async function until(condition, ms) {
  const end = clock() + BigInt(TIMEOUT_MS * 1_000_000);
  while (!condition()) {
    if (clock() > end) throw new Error("timed out waiting for the other contender");
    await sleep(ms);
  }
}

async function contend(lock, board, number) {
  const took = [];
  let gaveUp = 0;
  for (let holdIndex = number; holdIndex <= board.get(LAST); holdIndex += 2) {
    if (holdIndex) {
      await until(() => board.get(HELD) >= holdIndex - 1, 1);
      board.set(WAITER, process.pid);
      board.set(REQUESTED_NS, clock());
      board.set(REQUESTED, holdIndex);
    }
    while (!(await lock.acquire())) gaveUp += 1;
    const now = Number(clock());
    if (holdIndex) {
      const released = board.get(RELEASED_NS);
      if (board.get(RELEASED) !== holdIndex - 1 || released > now) throw new Error("two holders at once");
      if (released - board.get(REQUESTED_NS) < MIN_WAIT_NS) throw new Error("the lock was released too early");
      if (holdIndex > 1) took.push(now - released);
    }
    board.set(HELD, holdIndex);
    if (holdIndex < board.get(LAST)) {
      await until(() => board.waits(holdIndex + 1), 0.5);
      if (Number(clock()) > board.get(UNTIL_NS)) board.set(LAST, holdIndex + 1);
      await sleep((board.get(JITTER_NS) / 1e6) * Math.random());
    }
    board.set(RELEASED_NS, clock());
    board.set(RELEASED, holdIndex);
    if (!(await lock.release())) throw new Error("failed to release the lock");
    await sleep(2);
  }
  return { took_ns: took, gave_up: gaveUp };
}

run(async () => {
  const input = lines();
  const begun = JSON.parse(await input.next());
  const redlock = new Redlock(await connect(begun.nodes.map((node) => node.url)));
  const [number] = begun.contenders;
  await warmUp(holder(redlock, `${begun.key}:${number}`));
  const board = new Board(begun.board);
  tell({ versions: versions() });
  for (;;) {
    await input.next();
    tell(await contend(holder(redlock, begun.key), board, number));
  }
});
