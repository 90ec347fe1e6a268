// Runs the check that the first argument names, against the URL in the second.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import KeyvRedis, { createKeyv } from "@keyv/redis";
import { RedisStore } from "connect-redis";
import IORedis from "ioredis";
import Keyv from "keyv";
import { createClient } from "redis";

const [name, url, certificate] = process.argv.slice(2);
const { deepEqual, rejects } = assert;
const REFUSED = /UNSUPPORTED|EXECABORT/;
const oneTo = (last) => Array.from({ length: last }, (_, index) => index + 1);

const checks = {
  async nodeRedis() {
    for (const RESP of [2, 3]) {
      const client = await createClient({ url, RESP, name: "app" }).connect();
      await client.flushDb();
      deepEqual(await Promise.all(oneTo(300).map(() => client.incr("n"))), oneTo(300));
      deepEqual(await client.multi().set("k", "é").get("k").execAsPipeline(), ["OK", "é"]);
      await rejects(client.multi().incr("n").del("k").exec(), REFUSED);
      await rejects(client.set("new", "1", { condition: "NX" }), REFUSED);
      await rejects(client.eval("return 1"), /EVAL is not supported/);
      await rejects(client.subscribe("channel", () => {}), REFUSED);
      deepEqual(await client.mGet(["n", "k", "new"]), ["300", "é", null]);
    }
  },

  async ioredis() {
    for (const enableAutoPipelining of [false, true]) {
      const client = new IORedis(url, { enableAutoPipelining, connectionName: "app" });
      await client.flushdb();
      deepEqual(await Promise.all(oneTo(300).map(() => client.incr("n"))), oneTo(300));
      const bytes = Buffer.from(oneTo(255));
      const replies = await client.pipeline().setex("k", 1000, bytes).getBuffer("k").exec();
      deepEqual(replies, [[null, "OK"], [null, bytes]]);
      await rejects(client.multi().incr("n").del("k").exec(), REFUSED);
      await rejects(client.set("new", "1", "NX"), REFUSED);
      client.defineCommand("script1", { numberOfKeys: 0, lua: "return 1" });
      await rejects(client.script1(), /is not supported/);
      await rejects(client.subscribe("channel"), REFUSED);
      deepEqual(await client.mget("n", "new"), ["300", null]);
      deepEqual((await client.scanStream().toArray()).flat().sort(), ["k", "n"]);
    }
  },

  async connectRedis() {
    const client = await createClient({ url }).connect();
    const store = new RedisStore({ client });
    await Promise.all(oneTo(250).map((id) => store.set(`${id}`, { user: id })));
    deepEqual([await store.get("7"), await store.get("missing")], [{ user: 7 }, null]);
    await store.touch("7", { cookie: { expires: new Date(Date.now() + 1e9) } });
    assert((await client.ttl("sess:7")) > 86400);
    await store.destroy("250");
    deepEqual(await store.length(), 249);
    deepEqual((await store.ids()).map(Number).sort(), oneTo(249).sort());
    deepEqual((await store.all()).map(({ user }) => user).sort(), oneTo(249).sort());
    await store.clear();
    deepEqual(await store.length(), 0);
  },

  async keyv() {
    const keyv = new Keyv(new KeyvRedis(url), { namespace: "app" });
    deepEqual([await keyv.set("a", { x: 1 }, 1e6), await keyv.set("b", 2)], [true, true]);
    deepEqual(await keyv.getMany(["a", "missing", "b"]), [{ x: 1 }, undefined, 2]);
    deepEqual([await keyv.has("a"), await keyv.has("missing")], [true, false]);
    const entries = [];
    for await (const entry of keyv.iterator()) entries.push(entry);
    deepEqual(entries.sort(), [["a", { x: 1 }], ["b", 2]]);
    deepEqual([await keyv.delete("a"), await keyv.delete("a")], [true, false]);
    await keyv.clear();
    deepEqual(await keyv.get("b"), undefined);
  },

  async keyvBatches() {
    const entries = [{ key: "a", value: 1, ttl: 1e6 }, { key: "b", value: 2 }];
    const strict = createKeyv(url, { throwOnErrors: true });
    await strict.set("k", 1);
    await strict.setMany(entries);
    deepEqual(await strict.getMany(["a", "b"]), [1, 2]);
    await rejects(strict.hasMany(["a", "b"]), REFUSED);
    deepEqual(await strict.deleteMany(["a", "b"]), true);
    // By default, only an event reports the errors.
    const lenient = createKeyv(url);
    const errors = [];
    lenient.on("error", (error) => errors.push(error));
    deepEqual(await lenient.hasMany(["k", "a"]), [false, false]);
    deepEqual(errors.length, 1);
    deepEqual(await strict.getMany(["k", "a", "b"]), [1, undefined, undefined]);
  },

  async unknownOutcome() {
    const client = await createClient({ url }).connect();
    await rejects(client.incr("n"), /MAYBEAPPLIED/);
    await rejects(new IORedis(url).incr("n"), /MAYBEAPPLIED/);
    await rejects(new RedisStore({ client }).set("id", {}), /MAYBEAPPLIED/);
    await rejects(createKeyv(url, { throwOnErrors: true }).set("k", 1), /MAYBEAPPLIED/);
  },

  async tls() {
    const ca = readFileSync(certificate);
    const connect = (url) => createClient({ url, socket: { ca, reconnectStrategy: false } }).connect();
    deepEqual(await (await connect(url)).set("k", "1"), "OK");
    deepEqual(await new IORedis(url, { tls: { ca } }).get("k"), "1");
    await rejects(connect(url.replace("@", "wrong@")), /WRONGPASS/);
  },
};

await checks[name]();
process.exit();
