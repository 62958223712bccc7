// Requests to the node, and the token that they carry. The token lives as long as the browser tab.

const TOKEN = 'tidemark-token';

// Longer than the server's own limit, so that its more specific error arrives.
const TIMEOUT_MS = 20_000;

export class ApiError extends Error {
  // The status is 0 if the node did not respond.
  constructor(status, message, action = '') {
    super(message);
    Object.assign(this, { status, action });
  }
}

export const hasToken = () => sessionStorage.getItem(TOKEN) !== null;
export const forgetToken = () => sessionStorage.removeItem(TOKEN);

// Characters that cannot be sent in a header are replaced, so that the server rejects the token like any wrong one.
export const setToken = (token) => sessionStorage.setItem(TOKEN, token.trim().replace(/[^!-~]/g, '?'));

// Takes the token from `#token=...`, and removes it from the address bar and the tab's history.
export function adoptToken() {
  if (!location.hash.startsWith('#token=')) return false;
  setToken(location.hash.slice('#token='.length));
  history.replaceState(null, '', '#/');
  return true;
}

export async function get(name, parameters = {}) {
  const headers = hasToken() ? { authorization: `Bearer ${sessionStorage.getItem(TOKEN)}` } : {};
  let response, text;
  try {
    const signal = AbortSignal.timeout(TIMEOUT_MS);
    response = await fetch(`api/${name}?${new URLSearchParams(parameters)}`, { headers, signal });
    text = await response.text();
  } catch {
    throw new ApiError(0, 'this node does not respond', 'open the console of another node');
  }
  const body = response.headers.get('content-type') === 'application/json' ? JSON.parse(text) : null;
  if (response.ok && body) return body;
  throw new ApiError(response.status, body?.message ?? `HTTP status ${response.status}`, body?.action);
}

// Resolves to `{ data }` or `{ error }`.
export const attempt = (name, parameters) => get(name, parameters).then((data) => ({ data }), (error) => ({ error }));
