// Requests to the console's server, and the state that is kept in the URL.

let token = "";

function storedToken(accepted) {
  try {
    if (accepted) localStorage.setItem("token", accepted);
    return localStorage.getItem("token") ?? "";
  } catch {
    return ""; // storage is disabled, so the token lasts until the page is reloaded
  }
}

/** Take the token out of the link, so that it is not displayed. */
export function takeToken() {
  const given = location.hash.match(/^#token=([\w-]*)/)?.[1];
  if (given !== undefined) history.replaceState(null, "", "#overview");
  token = given || token || storedToken();
}

/**
 * Call the API. Throws an error whose `status` is set if the server responded.
 * All tabs share the stored token, so a token is stored only once the server has accepted it.
 */
export async function api(path, params = {}, options = {}) {
  const { method = "GET", timeoutMs = 30_000 } = options;
  const sent = token;
  const response = await fetch(`api/${path}?${new URLSearchParams(params)}`, {
    method,
    headers: { Authorization: `Bearer ${sent}` },
    signal: AbortSignal.timeout(timeoutMs),
  });
  const body = await response.json();
  const stored = storedToken(response.ok && sent);
  if (response.status === 401 && sent === token && stored && stored !== sent) {
    token = stored;
    return api(path, params, options);
  }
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
