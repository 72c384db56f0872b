// Creates or edits a stream, a bucket, an object store or a consumer. The change is reviewed before it is applied.

import { consumerHref, get, href, streamHref } from "../api.js";
import { alertBox, ask, impactOf } from "../dialogs.js";
import { field, form, h, input, update } from "../dom.js";
import { UNKNOWN } from "../format.js";
import { formatted, fromMembers, members } from "../lib/json.js";
import { access, afterLogin, call, currentAccount, outage } from "../login.js";
import { grid } from "../table.js";
import { KINDS } from "./fields.js";

/** @typedef {import("./fields.js").Field} Field */
/** @typedef {import("../types.js").Target} Target */
/** @typedef {{key: string, old: string, new: string}} Difference The values are JSON. */

/**
 * The controls of `fields` and of the whole JSON, which keep each other up to date.
 * @type {(fields: Field[], initial: string, isNew: boolean) => {content: HTMLElement[], json: HTMLTextAreaElement}}
 */
function controls(fields, initial, isNew) {
  /** @type {HTMLTextAreaElement} */
  const json = h("textarea", { rows: 22, spellcheck: "false", onchange: () => validated(json, showFields) });
  const whole = h("details", { class: "whole" }, h("summary", {}, "Whole configuration"), field("JSON, with times in nanoseconds", json));
  // A browser cannot point at an invalid control that is hidden.
  json.oninvalid = () => (whole.open = true);
  json.value = formatted(initial);

  /** @type {(control: HTMLInputElement | HTMLSelectElement | HTMLTextAreaElement, change: () => void) => void} */
  function validated(control, change) {
    try {
      change();
      control.setCustomValidity("");
    } catch (error) {
      control.setCustomValidity(/** @type {Error} */ (error).message);
    }
  }

  const inputs = fields.map(({ write, choices, hint, isFixed }, at) => {
    const onchange = () => validated(control, () => {
      const config = members(json.value);
      write(config, control.value.trim());
      json.value = fromMembers(config);
      showFields(control);
    });
    const attributes = { onchange, disabled: isFixed && !isNew, required: at === 0 };
    /** @type {HTMLInputElement | HTMLSelectElement} */
    const control = choices ? h("select", attributes, ...choices.map((choice) => h("option", {}, choice))) : input({ ...attributes, placeholder: hint });
    return control;
  });

  /** After a change in the field `changed`, the others keep an invalid entry. @param {HTMLElement} [changed] */
  function showFields(changed) {
    const config = members(json.value);
    inputs.forEach((control, at) => {
      if (changed && (control === changed || control.validity.customError)) return;
      const { read, choices = [] } = fields[at];
      const value = read(config) || (choices[0] ?? "");
      if (control instanceof HTMLSelectElement && ![...control.options].some((option) => option.value === value)) control.append(h("option", {}, value));
      if (control.value !== value) control.value = value;
      control.setCustomValidity("");
    });
  }
  showFields();
  return { content: [h("div", { class: "fields" }, ...inputs.map((control, at) => field(fields[at].label, control))), whole], json };
}

/** @type {(fields: Field[], differences: Difference[], isNew: boolean) => HTMLElement} */
function differenceTable(fields, differences, isNew) {
  /** @type {(key: string, json: string) => HTMLElement} */
  function value(key, json) {
    const readable = fields.find((field) => field.key === key)?.read(new Map([[key, json]]));
    const isUnlimited = readable === "" && json === "-1";
    return h("code", {}, readable || (isUnlimited ? "no limit" : json === "null" ? UNKNOWN : formatted(json)));
  }
  /** @type {import("../table.js").Column<Difference>[]} */
  const columns = [
    { title: "Setting", cell: ({ key }) => key },
    { title: "Now", cell: ({ key, old }) => value(key, old) },
    { title: isNew ? "Value" : "New", cell: (difference) => value(difference.key, difference.new) },
  ];
  if (isNew) columns.splice(1, 1);
  return grid({ caption: "Differences", columns, key: ({ key }) => key }, differences);
}

/**
 * @param {Target & {site?: string}} stream The stream, or the consumer's. For a new stream, only its account.
 * @param {string} kind
 * @param {{config: string, version: string}} opened The version of a new one is empty.
 * @param {string} back The address to return to.
 */
function editor(stream, kind, opened, back) {
  const { noun, fields, view } = KINDS[kind];
  const isNew = !opened.version;
  const { content, json } = controls(fields, opened.config, isNew);
  const error = alertBox();
  let isReviewing = false;

  async function review() {
    const config = members(json.value);
    const name = fields[0].read(isNew ? config : members(opened.config));
    const target = kind === "consumer" || !isNew ? stream : { ...stream, name: JSON.parse(config.get("name") ?? '""') };
    const change = { consumer: kind === "consumer" ? name : "", config: json.value };
    const { differences, impact, version } = await call(target, "preview", { ...change, version: opened.version });
    if (!differences.length) throw new Error("Nothing is changed.");
    const shown = h("div", { role: "status" }, (!isNew || impact.effects.length > 0) && impactOf(impact));
    let isRecounted = isNew;
    async function run() {
      // Messages may have arrived during the review. One more question is enough: a busy stream's count never settles.
      const latest = isRecounted ? impact : (await call(target, "preview", { ...change, version })).impact;
      isRecounted = true;
      if (latest.deleted > impact.deleted || latest.effects.length > impact.effects.length) {
        update(shown, impactOf(latest));
        throw new Error("This deletes more by now. Nothing was applied; confirm again.");
      }
      await call(target, isNew ? "create" : "update", { ...change, version });
    }
    const isDone = await ask({
      title: `${isNew ? "Create" : "Change"} ${noun} ${name}`, confirm: isNew ? "Create" : "Apply", isDestructive: impact.effects.length > 0,
      content: [
        !isNew && version !== opened.version &&
          h("p", { class: "impact warn" }, "Someone has changed the configuration since you opened it. These differences also undo that change."),
        differenceTable(fields, differences, isNew), shown,
      ],
      run,
    });
    const place = { site: "", ...target };
    if (isDone) location.hash = kind === "consumer" ? consumerHref({ ...place, stream: stream.name, name }) : streamHref(place, target.name, { view });
  }

  async function submit() {
    if (isReviewing) return;
    isReviewing = true;
    error.clear();
    await review().catch(error.show);
    isReviewing = false;
  }
  return form(submit, { class: "card stack editor", "aria-label": `Configuration of the ${noun}` }, ...content, error.element,
    h("div", { class: "bar end" }, h("a", { class: "button", href: back }, "Cancel"), h("button", { type: "submit", class: "primary" }, "Review")));
}

/**
 * `stream` names the stream to edit, or that of the consumer; `name` the consumer to edit. Without them, it creates one.
 * @type {(params: Record<string, string>) => import("../types.js").View}
 */
export function editPage({ site, account, stream: streamName, name, kind: wanted }) {
  const kind = Object.hasOwn(KINDS, wanted) ? wanted : "stream";
  const { noun, initial } = KINDS[kind];
  const edited = kind === "consumer" ? name : streamName;
  const [about, error, body] = [h("span", { class: "muted" }), alertBox(), h("div", { class: "tab" })];
  let isOpen = false;

  async function open() {
    const answer = streamName && (await get("api/stream", { site, account, name: streamName }));
    const stream = answer ? { ...answer.stream, is_shadowed: answer.is_shadowed } : currentAccount();
    const list = href({ bucket: "buckets", objects: "objects" }[kind] ?? "streams");
    const back = name ? consumerHref({ site, account, stream: streamName, name }) : answer ? streamHref(stream, streamName) : list;
    about.append(h("span", {}, kind === "consumer" && `stream ${streamName} · `, stream.account && `account ${stream.account_label}`));
    if (outage(stream)) throw new Error(outage(stream));
    if (access.available && !access.actions) throw new Error("The console changes nothing here: http_console_actions is off.");
    body.append(afterLogin(stream, () => {
      const holder = h("div");
      const opened = edited ? call(stream, "config", { consumer: name }) : Promise.resolve({ config: JSON.stringify(initial), version: "" });
      opened.then((config) => holder.append(editor(stream, kind, config, back))).catch(error.show);
      return holder;
    }));
  }

  function refresh() {
    if (!isOpen) open().catch(error.show);
    isOpen = true;
  }
  const title = h("div", { class: "bar title" }, h("h1", {}, edited ? `Edit ${edited}` : `New ${noun}`), about);
  return { element: h("div", {}, title, error.element, body), refresh };
}
