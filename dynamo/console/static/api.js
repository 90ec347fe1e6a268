// Requests to the console's server, and the state that is kept in the URL.

let token = "";

/** Move the token from the link to storage, so that it survives a reload but is not displayed. */
export function takeToken() {
  const given = location.hash.match(/^#token=([\w-]*)/)?.[1];
  if (given !== undefined) history.replaceState(null, "", "#overview");
  token = given ?? token;
  try {
    if (given) localStorage.setItem("token", given);
    token = localStorage.getItem("token") ?? token;
  } catch {
    // Storage is disabled, so the token lasts until the page is reloaded.
  }
}

/** Call the API. Throws an error whose `status` is set if the server responded. */
export async function api(path, params = {}, { method = "GET", timeoutMs = 30_000 } = {}) {
  const response = await fetch(`api/${path}?${new URLSearchParams(params)}`, {
    method,
    headers: { Authorization: `Bearer ${token}` },
    signal: AbortSignal.timeout(timeoutMs),
  });
  const body = await response.json();
  if (!response.ok) throw Object.assign(new Error(body.message), { status: response.status });
  return body;
}

export function route() {
  const [, name, query] = location.hash.match(/^#?([^?]*)\??(.*)/);
  return { name, params: Object.fromEntries(new URLSearchParams(query)) };
}

export function href(name, params = {}) {
  const query = String(new URLSearchParams(Object.entries(params).filter(([, value]) => value)));
  return query ? `#${name}?${query}` : `#${name}`;
}
