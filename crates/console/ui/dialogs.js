// Modal dialogs, which confirm an action or ask for its input, and run it.

import { messageOf } from "./api.js";
import { button, form, h } from "./dom.js";
import { sentence } from "./format.js";

/**
 * Shows `content` until `run` has succeeded or the user cancels. An error of `run` is shown in the dialog.
 * @param {object} options
 * @param {string} options.title
 * @param {string} options.confirm The text of the button.
 * @param {boolean} [options.isDestructive]
 * @param {import("./types.js").Child[]} options.content
 * @param {() => Promise<unknown>} options.run
 * @returns {Promise<boolean>} Whether `run` has succeeded.
 */
export function ask({ title, confirm, isDestructive, content, run }) {
  const error = h("p", { class: "error", role: "alert" });
  let isRunning = false;
  async function submit() {
    if (isRunning) return;
    isRunning = true;
    error.textContent = "";
    try {
      await run();
      dialog.close("done");
    } catch (failure) {
      error.textContent = sentence(messageOf(failure));
    }
    isRunning = false;
  }
  /** @type {HTMLDialogElement} */
  const dialog = h("dialog", { "aria-label": title }, form(submit, { class: "stack" }, h("h2", {}, title), ...content, error,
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
