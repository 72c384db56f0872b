// Requests to the server, and the addresses of the console's pages. All URLs are relative, for `http_base_path`.

/** @typedef {Record<string, string | number | undefined>} Params */

const TIMEOUT_MS = 30_000;
const NO_ANSWER = "The server of this console does not answer.";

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

/** What the user sees of other servers. `login.js` supplies the ticket for that; `renew` replaces one that was refused. */
export const sight = { isRestricted: false, ticket: async (renew = false) => "" };

/** @type {(url: string, options?: RequestInit) => Promise<Response>} */
async function send(url, options = {}) {
  const response = await fetch(url, { ...options, signal: AbortSignal.timeout(TIMEOUT_MS) }).catch(() => null);
  if (response?.ok) return response;
  const text = (await response?.text().catch(() => "")) ?? "";
  const isJson = response?.headers.get("Content-Type") === "application/json";
  const cause = isJson && text ? JSON.parse(text).error : response?.status === 403 && text;
  throw new Failure(response?.status ?? 0, cause || NO_ANSWER);
}

/** @type {(response: Response) => Promise<any>} */
const json = (response) => response.json().catch(() => Promise.reject(new Failure(0, NO_ANSWER)));

/** @type {(path: string, params?: Params) => Promise<Response>} */
export function download(path, params = {}) {
  const attempt = async (/** @type {boolean} */ renew) => {
    const ticket = path.startsWith("api/") && (await sight.ticket(renew));
    return send(`ui/${path}${query(params)}`, { headers: ticket ? { "Natterjack-Ticket": ticket } : {} });
  };
  return attempt(false).catch((failure) => (failure.status === 401 ? attempt(true) : Promise.reject(failure)));
}

/** @type {(path: string, params?: Params) => Promise<any>} */
export const get = (path, params = {}) => download(path, params).then(json);

/** @type {(path: string, body: object) => Promise<any>} */
export const post = (path, body) =>
  send(`ui/${path}`, { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) }).then(json);

/** @param {unknown} error */
export const messageOf = (error) => (error instanceof Error ? error.message : String(error));
