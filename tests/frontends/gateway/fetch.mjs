// Uses the gateway with the standard fetch: node fetch.mjs BUCKET_URL
import assert from "node:assert/strict";

const bucket = process.argv[2];
const send = (method, path, value, headers = {}) =>
  fetch(bucket + path, {
    method,
    headers: { "Content-Type": "application/json", ...headers },
    body: JSON.stringify(value),
  });
const get = (path, headers) => fetch(bucket + path, { headers });

assert.deepEqual(await (await get("/keys/python")).json(), { name: "Zoë", tags: [1, null] });
for (const key of ["a/b", "ü ?#%+", "..", "."]) {
  const path = `/keys?${new URLSearchParams({ key })}`;
  assert.equal((await send("PUT", path, { key })).status, 204);
}
await fetch(`${bucket}/keys/%FF`, { method: "PUT", body: new Uint8Array([0, 255]) });
await fetch(`${bucket}/keys/text`, { method: "PUT", body: "é" });

const missing = await get("/keys/cart");
assert.equal((await missing.json()).error, "KeyMissing");
const waiting = get("/keys/cart?wait=60s", { "If-None-Match": missing.headers.get("ETag") });
const context = (response) => ({ "Dynamo-Context": response.headers.get("Dynamo-Context") });
await send("PUT", "/keys/cart", ["tea"], context(missing));
assert.deepEqual(await (await waiting).json(), ["tea"]);

await send("PUT", "/keys/cart", ["jam"], context(missing));
const conflict = await get("/keys/cart");
assert.equal(conflict.status, 409);
const merged = (await conflict.json()).siblings.flatMap((sibling) => sibling.value).sort();
await send("PUT", "/keys/cart", merged, context(conflict));
