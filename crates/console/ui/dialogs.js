// Modal dialogs, which confirm an action or ask for its input, and run it.

import { messageOf } from "./api.js";
import { button, form, h, update } from "./dom.js";
import { sentence } from "./format.js";

/**
 * @typedef {object} Question
 * @property {string} title
 * @property {string} confirm The text of the button.
 * @property {boolean} [isDestructive]
 * @property {import("./types.js").Child[]} content
 * @property {() => Promise<unknown>} run
 */

/** @typedef {{deleted: number, effects: {text: string}[]}} Impact What a change deletes or makes irreversible. */

const TYPING_PAUSE_MS = 300;

/** A place for an error, which screen readers announce. */
export function alertBox() {
  const element = h("p", { class: "error", role: "alert" });
  return { element, show: (/** @type {unknown} */ failure) => update(element, sentence(messageOf(failure))), clear: () => update(element) };
}

/**
 * Shows `content` until `run` has succeeded or the user cancels. An error of `run` is shown in the dialog.
 * @param {Question} question
 * @returns {Promise<boolean>} Whether `run` has succeeded.
 */
export function ask({ title, confirm, isDestructive, content, run }) {
  const error = alertBox();
  let isRunning = false;
  async function submit() {
    if (isRunning) return;
    isRunning = true;
    error.clear();
    try {
      await run();
      dialog.close("done");
    } catch (failure) {
      error.show(failure);
    }
    isRunning = false;
  }
  /** @type {HTMLDialogElement} */
  const dialog = h("dialog", { "aria-label": title }, form(submit, { class: "stack" }, h("h2", {}, title), ...content, error.element,
    h("div", { class: "bar end" }, button("Cancel", () => dialog.close()),
      h("button", { type: "submit", class: isDestructive ? "danger" : "primary" }, confirm))));
  document.body.append(dialog);
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.onclose = () => {
      dialog.remove();
      resolve(dialog.returnValue === "done");
    };
  });
}

/** @param {Impact} impact */
export const impactOf = ({ effects }) => h("div", { class: `impact ${effects.length ? "bad" : "good"}` },
  ...(effects.length ? effects.map(({ text }) => h("p", {}, `This ${text}.`)) : [h("p", {}, "This deletes no messages.")]));

/**
 * Asks before a deletion, and shows what it would delete. That is counted again whenever one of `fields` changes.
 * @param {{title: string, confirm: string, fields?: HTMLElement[], preview: () => Promise<Impact>, run: () => Promise<unknown>}} options
 * @returns {Question}
 */
export function deletion({ title, confirm, fields = [], preview, run }) {
  const impact = h("div", { role: "status" });
  let [wanted, shown] = [0, 0];
  async function count(pauseMs = 0) {
    const turn = ++wanted;
    update(impact, h("p", { class: "impact muted" }, "Counting the messages …"));
    await new Promise((resume) => setTimeout(resume, pauseMs));
    if (turn !== wanted) return;
    // A user may be allowed to delete, but not to count.
    const unknown = (/** @type {unknown} */ failure) =>
      h("p", { class: "impact warn" }, `The messages that this deletes cannot be counted. ${sentence(messageOf(failure))}`);
    const result = await preview().then(impactOf, unknown);
    if (turn !== wanted) return;
    shown = turn;
    update(impact, result);
  }
  for (const field of fields) field.oninput = () => count(TYPING_PAUSE_MS);
  count();
  return {
    title, confirm, isDestructive: true, content: [...fields, impact, h("p", {}, "This cannot be undone.")],
    run: () => (shown === wanted ? run() : Promise.reject(new Error("Wait for the count, and then confirm again."))),
  };
}
