// Increments a key with each client until the input ends. Prints how many calls had each outcome.
import IORedis from "ioredis";
import { createClient } from "redis";

const url = process.argv[2];
const clients = { ioredis: new IORedis(url), "node-redis": createClient({ url }) };
Object.values(clients).forEach((client) => client.on("error", () => {}));
await clients["node-redis"].connect();

let isRunning = true;
process.stdin.on("end", () => (isRunning = false)).resume();
const outcomes = { ioredis: {}, "node-redis": {} };

async function count(name) {
  while (isRunning) {
    const outcome = await clients[name].incr(name).then(() => "acknowledged", String);
    outcomes[name][outcome] = (outcomes[name][outcome] ?? 0) + 1;
    await new Promise((resolve) => setTimeout(resolve, 10 * Math.random()));
  }
}

await Promise.all(Object.keys(clients).flatMap((name) => Array(8).fill(name).map(count)));
console.log(JSON.stringify(outcomes));
process.exit();
