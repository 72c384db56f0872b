// Logins, and the requests that need one. Credentials stay in this module's memory, one login per account, and are sent
// only in request bodies.

import { Failure, messageOf, post, sight } from "./api.js";
import { alertBox, ask } from "./dialogs.js";
import { button, field, form, h, input } from "./dom.js";
import { readCredentials } from "./lib/nkeys.js";
import { accessToken } from "./lib/oidc.js";

/** @typedef {import("./types.js").Target} Target */
/** @typedef {{fields: Record<string, string | undefined>, signer?: import("./lib/nkeys.js").Signer, label?: string, expires?: boolean, isSystem?: boolean}} Login */

const CREDENTIALS_BYTES_MAX = 64 * 1024;
/** How long before its end a ticket is replaced, and how long after a refusal the next is asked for. */
const [RENEW_BEFORE_MS, RETRY_AFTER_MS] = [5000, 10_000];
const SHADOWED = "This stream has no JetStream domain, and another one has the same name. Open the console of a server that stores it.";

/** @type {Map<string, Login>} */
const logins = new Map();
/** The login of a server without users. @type {Login} */
const GUEST = { fields: {} };
/** The latest request for a ticket. @type {{login: Login, ticket: Promise<string>, until: number} | undefined} */
let pass;

/** What the server allows, and its JetStream domain. `onchange` is called after a login or a logout. */
export const access = {
  available: false, actions: false, reason: "", domain: "", onchange: () => {},
  /** @type {import("./lib/oidc.js").Provider[]} */
  providers: [],
  /** Present if a login can show more servers. `reason` says why none is possible. @type {{guest: boolean, reason: string} | undefined} */
  view: undefined,
  /** Why the latest login shows no more servers. */
  refusal: "",
};

export const hasLogins = () => logins.size > 0;

/** The account of the latest login, for pages that belong to no stream. Its name is empty before a login. @returns {Target} */
export function currentAccount() {
  const [account = "", login] = [...logins].at(-1) ?? [];
  return { account, account_label: login?.label ?? "", domain: access.domain, name: "" };
}

/** Why a request to the stream would only time out; empty if it is up. @param {Target} stream */
export const outage = ({ state = "" }) => ({
  offline: "The stream is offline: all its replicas are on servers that are offline. Start one of them.",
  no_leader: "The stream has no leader. It cannot be read or changed until a majority of its replicas is online.",
})[state] ?? "";

export function logOut() {
  logins.clear();
  [pass, access.refusal] = [undefined, ""];
  access.onchange();
}

/** @type {(login: Login, body: object, path?: string) => Promise<any>} */
async function send({ fields, signer }, body, path = "messages") {
  if (!signer) return post(path, { ...body, ...fields });
  const { nonce } = await post("challenge", {});
  return post(path, { ...body, ...fields, nonce, sig: await signer.sign(nonce) });
}

/** The login that decides what is shown of other servers: the system account's, or else the latest. */
export function viewer() {
  const all = [...logins.values()];
  return all.find((login) => login.isSystem) ?? all.at(-1);
}

/** Asks for a ticket. Without one, the pages show what needs no login. @param {Login} login */
function requestPass(login) {
  const started = Date.now();
  /** @type {NonNullable<typeof pass>} */
  const requested = {
    login,
    until: Infinity,
    ticket: send(login, { op: "login" }, "view").then(({ ticket, lasts_ms, is_system }) => {
      [requested.until, login.isSystem, access.refusal] = [started + Math.max(lasts_ms - RENEW_BEFORE_MS, lasts_ms / 2), is_system, ""];
      return ticket;
    }, (failure) => {
      [requested.until, access.refusal] = [Date.now() + RETRY_AFTER_MS, messageOf(failure)];
      const [account] = [...logins].find(([, known]) => known === login) ?? [];
      if (failure.status === 401 && account !== undefined && logins.delete(account)) access.onchange();
      return "";
    }),
  };
  return requested;
}

sight.ticket = async (renew) => {
  const login = access.view && (access.view.guest ? GUEST : viewer());
  if (!login) return "";
  if (pass?.login !== login || Date.now() > pass.until || (renew && pass.until !== Infinity)) pass = requestPass(login);
  return pass.ticket;
};

/** Runs an operation on `stream` as the user of its account. @type {(stream: Target, op: string, params?: object) => Promise<any>} */
export function call({ account, domain, name }, op, params = {}) {
  const login = logins.get(account);
  if (!login) return Promise.reject(new Failure(401, "Log in first."));
  return send(login, { ...params, op, account, stream: name, domain: domain === access.domain ? "" : domain }).catch((failure) => {
    // A provider's token lasts only minutes, so offer the login again.
    if (login.expires && failure.status === 401 && logins.get(account) === login) {
      logins.delete(account);
      access.onchange();
    }
    throw failure;
  });
}

/** The fields of a login, and a function that checks and keeps it. @param {Pick<Target, "account" | "account_label">} stream */
function loginFields({ account, account_label }, path = "messages") {
  const [user, secret] = [input({ placeholder: "none with a token" }), input({ type: "password" })];
  const [file, pasted, inbox] = [input({ type: "file" }), input({ type: "password" }), input({ placeholder: "_INBOX" })];
  /** The outcome of a login with a provider, for the submission that follows it. @type {Promise<string> | undefined} */
  let provided;
  /** @param {import("./lib/oidc.js").Provider} shown */
  function providerButton(shown) {
    const element = button(`Log in with ${shown.name}`, async () => {
      const token = accessToken(access.providers.find(({ name }) => name === shown.name) ?? shown);
      await Promise.allSettled([token]);
      provided = token;
      element.form?.requestSubmit();
      provided = undefined;
    });
    return element;
  }
  async function entered() {
    /** @type {Login} */
    const login = { fields: user.value ? { user: user.value, password: secret.value } : { token: secret.value } };
    const text = (await file.files?.[0]?.slice(0, CREDENTIALS_BYTES_MAX).text()) ?? pasted.value;
    secret.value = pasted.value = file.value = "";
    if (text) {
      const { jwt, signer } = await readCredentials(text);
      Object.assign(login.fields, jwt ? { jwt } : { nkey: signer?.nkey });
      login.signer = signer;
    }
    return login;
  }
  async function logIn() {
    /** @type {Login} */
    const login = provided ? { fields: { token: await provided }, expires: true } : await entered();
    login.fields.inbox_prefix = inbox.value.trim();
    const joined = await send(login, { op: "login", account }, path);
    // Makes it the latest.
    logins.delete(joined.account);
    logins.set(joined.account, { ...login, label: joined.account_label, isSystem: joined.is_system });
  }
  const content = [
    path === "view" ? h("p", {}, "A user of the system account sees everything. Any other user sees its own account, as far as its permissions allow.")
      : h("p", {}, "Log in as a user of the account ", account ? h("strong", {}, account_label) : "that you want to work in",
        ". The console can do only what this user may do."),
    ...access.providers.map(providerButton),
    field("User", user), field("Password or token", secret),
    h("details", {}, h("summary", {}, "Credentials file, nkey or JWT"),
      h("div", { class: "stack" }, field("Credentials or seed file", file), field("Or paste a seed or a JWT", pasted), field("Inbox prefix", inbox))),
  ];
  return { content, logIn };
}

/** Asks for a login that shows more of the other servers. */
export async function logInToSee() {
  const { content, logIn } = loginFields({ account: "", account_label: "" }, "view");
  if (await ask({ title: "Log in", confirm: "Log in", content, run: logIn })) access.onchange();
}

/**
 * Returns the result of `content` if the user is logged in, or else a login form, or the reason why there is none.
 * @type {(stream: Target, content: () => HTMLElement) => HTMLElement}
 */
export function afterLogin(stream, content) {
  if (!access.available) return h("p", { class: "empty" }, access.reason);
  if (stream.is_shadowed) return h("p", { class: "empty" }, SHADOWED);
  if (logins.has(stream.account)) return content();
  const { content: fields, logIn } = loginFields(stream);
  const error = alertBox();
  const submit = () => {
    error.clear();
    logIn().then(access.onchange, error.show);
  };
  return form(submit, { class: "card stack login", "aria-label": "Log in" }, ...fields, error.element,
    h("button", { type: "submit", class: "primary" }, "Log in"));
}

/** @param {Target} stream */
const isChangeable = (stream) => access.actions && !stream.is_shadowed && !outage(stream);

/** A link to the editor, if the server allows actions. @type {(stream: Target, label: string, address: string) => import("./types.js").Child} */
export const editLink = (stream, label, address) => isChangeable(stream) && h("a", { class: "button", href: address }, label);

/**
 * A button for an action, if the server allows actions. It asks for a login if needed, and always for a confirmation.
 * @param {Target} stream
 * @param {string} label
 * @param {() => import("./dialogs.js").Question} dialog
 * @param {() => unknown} [ondone]
 */
export function action(stream, label, dialog, ondone) {
  return isChangeable(stream) && button(label, async () => {
    const isNew = !logins.has(stream.account);
    if (isNew) {
      const { content, logIn } = loginFields(stream);
      if (!(await ask({ title: "Log in", confirm: "Log in", content, run: logIn }))) return;
    }
    const isDone = await ask(dialog());
    if (isNew) access.onchange();
    else if (isDone) ondone?.();
  });
}
