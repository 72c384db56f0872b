// Requests to the server, and the addresses of the console's pages. All URLs are relative, for `http_base_path`.

/** @typedef {Record<string, string | number | undefined>} Params */

const TIMEOUT_MS = 30_000;

/** A request that failed, with a sentence for the user. */
export class Failure extends Error {
  /** @param {number} status 0 if there was no response. @param {string} text */
  constructor(status, text) {
    super(text);
    this.status = status;
  }
}

/** @param {Params} params */
export function query(params) {
  const given = Object.entries(params).filter(([, value]) => value).map(([name, value]) => [name, String(value)]);
  return given.length ? `?${new URLSearchParams(given)}` : "";
}

/** @type {(page: string, params?: Params) => string} */
export const href = (page, params = {}) => `#/${page}${query(params)}`;

/** @type {(stream: {site: string, account: string}, name: string, more?: Params) => string} */
export const streamHref = ({ site, account }, name, more = {}) => href("stream", { account, name, site, ...more });

/** @type {(consumer: {site: string, account: string, stream: string, name: string}) => string} */
export const consumerHref = ({ site, account, stream, name }) => href("consumer", { account, stream, name, site });

/** @type {(url: string, options?: RequestInit) => Promise<any>} */
async function request(url, options = {}) {
  const response = await fetch(url, { ...options, signal: AbortSignal.timeout(TIMEOUT_MS) }).catch(() => null);
  const body = await response?.json().catch(() => null);
  if (response?.ok && body) return body;
  throw new Failure(response?.status ?? 0, body?.error ?? "The server of this console does not answer.");
}

/** @type {(path: string, params?: Params) => Promise<any>} */
export const get = (path, params = {}) => request(`ui/${path}${query(params)}`);

/** @type {(path: string, body: object) => Promise<any>} */
export const post = (path, body) =>
  request(`ui/${path}`, { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) });

/** @param {unknown} error */
export const messageOf = (error) => (error instanceof Error ? error.message : String(error));
