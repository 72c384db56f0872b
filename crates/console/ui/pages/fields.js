// The usual fields of a configuration, and how their texts map to its JSON. The JSON is the source of truth: a field
// reads its text from it, and writes only its own members.

import { facts } from "../dom.js";
import { members } from "../lib/json.js";

/** @typedef {Map<string, string>} Config The members of the JSON object, each as its text. */

/**
 * @typedef {object} Field
 * @property {string} label
 * @property {(config: Config) => string} read
 * @property {(config: Config, text: string) => void} write Throws if the text is not valid.
 * @property {string} [key] The member that it stands for.
 * @property {string} [hint] What an empty field means, or an example.
 * @property {string[]} [choices] The first is the server's default.
 * @property {boolean} [isFixed] Whether only a new stream or consumer can set it.
 */

/** @typedef {[string, bigint][]} Units Largest first. */
/** @type {Units} */
const TIMES = [["d", 86_400_000_000_000n], ["h", 3_600_000_000_000n], ["m", 60_000_000_000n], ["s", 1_000_000_000n], ["ms", 1_000_000n], ["ns", 1n]];
/** @type {Units} */
const SIZES = [["TiB", 1n << 40n], ["GiB", 1n << 30n], ["MiB", 1n << 20n], ["KiB", 1n << 10n], ["B", 1n], ["", 1n]];

/** @type {(config: Config, key: string) => any} */
const valueOf = (config, key) => JSON.parse(config.get(key) ?? "null");

/** Removes the member if `value` is empty. @type {(config: Config, key: string, value: unknown) => void} */
function put(config, key, value) {
  const json = JSON.stringify(value);
  if (['""', "[]", "{}"].includes(json)) config.delete(key);
  else config.set(key, json);
}

/** @type {(config: Config, key: string) => bigint} Zero for anything but a positive whole number. */
const positive = (config, key) => (/^\d+$/.test(config.get(key) ?? "") ? BigInt(config.get(key) ?? 0) : 0n);
const words = (/** @type {string} */ text) => text.split(/\s+/).filter(Boolean);

/** @type {(key: string, label: string, more?: Partial<Field>) => Field} */
const text = (key, label, more) =>
  ({ key, label, read: (config) => String(valueOf(config, key) ?? ""), write: (config, value) => put(config, key, value), ...more });

/** A whole number with a unit. An empty field writes `none`. @type {(units: Units, none: string, example: string) => typeof text} */
const quantity = (units, none, example) => (key, label, more) => ({
  key, label, hint: `no limit; or ${example}`,
  read(config) {
    const value = positive(config, key);
    const [unit, size] = units.find(([, size]) => value % size === 0n) ?? ["", 1n];
    return value ? `${value / size}${unit}` : "";
  },
  write(config, entered) {
    const [, digits, unit] = /^(\d+) *([a-z]*)$/i.exec(entered) ?? [];
    const size = units.find(([name]) => name === unit)?.[1];
    if (entered && !size) throw new Error(`Enter a whole number, such as ${example}.`);
    config.set(key, size ? String(BigInt(digits) * size) : none);
  },
  ...more,
});
const number = quantity([["", 1n]], "-1", "1000");
const size = quantity(SIZES, "-1", "512MiB, 10GiB");
const time = quantity(TIMES, "0", "30s, 15m, 12h, 7d");
/** For numbers whose absence means a default. */
const amount = quantity([["", 1n]], "0", "3");

/** A setting in a consumer's metadata. The server keeps one that is omitted, so clearing it sends `none`. @type {typeof text} */
const setting = (name, label, more) => ({
  label,
  read: (config) => String(valueOf(config, "metadata")?.[`natterjack.${name}`] ?? valueOf(config, "metadata")?.[`_nats.policy.${name}`] ?? ""),
  write(config, value) {
    const [metadata, key] = [valueOf(config, "metadata"), `natterjack.${name}`];
    put(config, "metadata", { ...metadata, [key]: value || (metadata?.[key] ? "none" : undefined) });
  },
  ...more,
});

const ageLimit = time("max_age", "Maximum age");
/** @type {Field} */
const MAX_AGE = {
  ...ageLimit,
  write(config, entered) {
    ageLimit.write(config, entered);
    // Servers refuse a duplicate window that is longer than the age limit.
    const limit = positive(config, "max_age");
    if (limit && positive(config, "duplicate_window") > limit) config.set("duplicate_window", String(limit));
  },
};
const DESCRIPTION = text("description", "Description");
const MAX_BYTES = size("max_bytes", "Maximum size");
const PLACEMENT = [text("storage", "Storage", { choices: ["file", "memory"], isFixed: true }), amount("num_replicas", "Replicas", { hint: "1" })];

/** The name of a bucket or an object store, which also gives its subjects. @type {(prefix: string, subjects: (name: string) => string[]) => Field} */
const storeName = (prefix, subjects) => ({
  label: "Name", isFixed: true,
  read: (config) => String(valueOf(config, "name") ?? "").slice(prefix.length),
  write(config, name) {
    if (!/^[\w-]+$/.test(name)) throw new Error("Use letters, digits, - and _.");
    put(config, "name", prefix + name);
    put(config, "subjects", subjects(name));
  },
});

/** @type {Field[]} */
export const STREAM_FIELDS = [
  text("name", "Name", { isFixed: true }),
  DESCRIPTION,
  {
    label: "Subjects", hint: "orders.> returns.*",
    read: (config) => [valueOf(config, "subjects") ?? []].flat().join(" "), write: (config, value) => put(config, "subjects", words(value)),
  },
  text("retention", "Retention", { choices: ["limits", "interest", "workqueue"] }),
  ...PLACEMENT,
  number("max_msgs", "Maximum messages"), number("max_msgs_per_subject", "Maximum per subject"), MAX_BYTES, MAX_AGE,
  text("discard", "At a limit, discard", { choices: ["old", "new"] }),
  time("duplicate_window", "Duplicate window", { hint: "2m" }),
];

/** @type {Field[]} */
export const CONSUMER_FIELDS = [
  {
    label: "Name", isFixed: true,
    read: (config) => String(valueOf(config, "name") ?? valueOf(config, "durable_name") ?? ""),
    write: (config, name) => ["name", "durable_name"].forEach((key) => put(config, key, name)),
  },
  DESCRIPTION,
  {
    label: "Filter subjects", hint: "all subjects",
    read: (config) => [valueOf(config, "filter_subject") ?? [], valueOf(config, "filter_subjects") ?? []].flat().join(" "),
    write(config, value) {
      const filters = words(value);
      put(config, "filter_subject", filters.length === 1 ? filters[0] : "");
      put(config, "filter_subjects", filters.length > 1 ? filters : []);
    },
  },
  text("deliver_policy", "Start with", { choices: ["all", "new", "last", "last_per_subject"], isFixed: true }),
  text("ack_policy", "Ack policy", { choices: ["none", "explicit", "all"], isFixed: true }),
  time("ack_wait", "Ack wait", { hint: "30s" }),
  number("max_deliver", "Maximum deliveries"),
  number("max_ack_pending", "Maximum unacknowledged"),
  setting("order_by", "Order by", { hint: "subject, tokens:2 or header:Name" }),
  setting("dead_letter", "Dead-letter subject", { hint: "none" }),
  setting("on_dead_letter", "After a dead letter, its key", { choices: ["continue", "block"] }),
];

const STORE = { discard: "new", allow_rollup_hdrs: true, allow_direct: true };

/** @type {Record<string, {noun: string, fields: Field[], initial: object, view?: string}>} What can be created and edited. */
export const KINDS = {
  stream: { noun: "stream", fields: STREAM_FIELDS, initial: { retention: "limits", storage: "file", num_replicas: 1, allow_direct: true } },
  consumer: { noun: "consumer", fields: CONSUMER_FIELDS, initial: { deliver_policy: "all", ack_policy: "explicit", max_ack_pending: 1000 } },
  bucket: {
    noun: "bucket", view: "keys", initial: { ...STORE, max_msgs_per_subject: 1, deny_delete: true },
    fields: [
      storeName("KV_", (name) => [`$KV.${name}.>`]), DESCRIPTION, historyField(), MAX_AGE, MAX_BYTES, size("max_msg_size", "Maximum size of a value"), ...PLACEMENT,
    ],
  },
  objects: {
    noun: "object store", view: "objects", initial: STORE,
    fields: [storeName("OBJ_", (name) => [`$O.${name}.C.>`, `$O.${name}.M.>`]), DESCRIPTION, MAX_AGE, MAX_BYTES, ...PLACEMENT],
  },
};

/** @returns {Field} */
function historyField() {
  const field = number("max_msgs_per_subject", "Values kept per key", { hint: "1 to 64" });
  return {
    ...field,
    write(config, entered) {
      // Client libraries allow no more.
      if (!(Number(entered) >= 1 && Number(entered) <= 64)) throw new Error("Enter a number from 1 to 64.");
      field.write(config, entered);
    },
  };
}

/** The fields of a configuration that are set, but for its name. @type {(fields: Field[], json: string) => HTMLElement} */
export function summarize(fields, json) {
  const config = members(json);
  return facts(fields.slice(1).map(({ label, read }) => [label, read(config)]));
}
