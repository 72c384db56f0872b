// Follows a subject live, and publishes messages.

import { post } from "../api.js";
import { alertBox } from "../dialogs.js";
import { field, form, h, input, update } from "../dom.js";
import { exact, plural } from "../format.js";
import { action, afterLogin, call, currentAccount } from "../login.js";
import { messageFields, messageItem } from "../payload.js";

/** @typedef {import("../types.js").Target} Target */
/** @typedef {import("../types.js").Message} Message */

const POLL_INTERVAL_MS = 500;
const SHOWN_MAX = 200;

/** @type {(account: Target, filter: string) => HTMLElement} */
export function follower(account, filter) {
  const subject = input({ required: true, value: filter, placeholder: "orders.>" });
  const toggle = h("button", { type: "submit", class: "primary" }, "Follow");
  const [error, state, figures] = [alertBox(), h("span", { role: "status" }), h("span")];
  const list = h("ol", { class: "messages", "aria-label": "Messages, newest first" });
  const sent = h("p", { class: "note", role: "status" });
  let [received, skipped] = [0, 0];
  /** Identifies the subscription that is running, if any. @type {object | null} */
  let running = null;

  /** @param {Message[]} messages Their numbers count all messages of the subscription. */
  function add(messages) {
    for (const message of messages) {
      const gap = message.seq - received - 1;
      if (gap > 0) list.prepend(h("li", { class: "gap warn" }, `${plural(gap, "message")} skipped: they came faster than the console shows them.`));
      list.prepend(messageItem(message));
      [received, skipped] = [message.seq, skipped + gap];
    }
    while (list.childElementCount > SHOWN_MAX) list.lastChild?.remove();
    const cut = received - skipped > SHOWN_MAX ? `; the newest ${SHOWN_MAX} are shown` : "";
    update(figures, ` ${plural(received, "message")} received${skipped ? `, ${exact(skipped)} skipped` : ""}${cut}.`);
  }

  function stop() {
    running = null;
    subject.readOnly = false;
    update(toggle, "Follow");
    update(state, "Stopped.");
  }

  async function start() {
    const turn = (running = {});
    const isWanted = () => running === turn && element.isConnected;
    [received, skipped, subject.readOnly] = [0, 0, true];
    error.clear();
    for (const part of [list, state, figures]) update(part);
    update(toggle, "Stop");
    try {
      const { feed } = await call(account, "follow", { subject: subject.value.trim() });
      while (isWanted()) {
        const { messages, ended } = await post("feed", { feed });
        if (!isWanted()) break;
        add(messages);
        if (ended) throw new Error(`The subscription has ended: ${ended}`);
        update(state, "Following.");
        await new Promise((resume) => setTimeout(resume, POLL_INTERVAL_MS));
      }
      await post("feed", { feed, stop: true });
    } catch (failure) {
      if (running !== turn) return;
      error.show(failure);
      stop();
    }
  }

  function publishDialog() {
    const { content, message } = messageFields({ value: !/[*>]/.test(subject.value) && subject.value });
    async function run() {
      await call(account, "send", message());
      update(sent, "Published, without an acknowledgement. To learn whether a stream stores a message, publish it on that stream's page.");
    }
    update(sent);
    return { title: "Publish a message", confirm: "Publish", content, run };
  }
  const element = h("div", {},
    form(() => (running ? stop() : start()), { class: "bar filters", "aria-label": "Follow a subject" },
      field("Subject to follow", subject), toggle, action(account, "Publish", publishDialog)),
    error.element, sent, h("p", { class: "note" }, state, figures), list);
  return element;
}

/** @type {(params: Record<string, string>) => import("../types.js").View} */
export function livePage({ subject = "" }) {
  const element = h("div");
  function refresh() {
    if (element.firstChild) return;
    const account = currentAccount();
    element.append(
      h("div", { class: "bar title" }, h("h1", {}, "Live"), account.account && h("span", { class: "muted" }, `account ${account.account_label}`)),
      h("div", { class: "tab" }, afterLogin(account, () => follower(account, subject))));
  }
  return { element, refresh };
}
