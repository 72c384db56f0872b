// Tiles with a figure and a chart of its history.

import { h, svg } from "./dom.js";
import { UNKNOWN, duration } from "./format.js";

const [WIDTH, HEIGHT] = [300, 48];

/** @type {(title: string, value: string, ...rest: import("./types.js").Child[]) => HTMLElement} */
export const tile = (title, value, ...rest) =>
  h("div", { class: "tile" }, h("p", { class: "muted" }, title), h("p", { class: "value" }, value), ...rest);

/**
 * Shows the latest value of one series, and its course. The line has gaps where values are unknown.
 * @param {string} title
 * @param {import("./types.js").History} history
 * @param {number} series
 * @param {(value: number | null | undefined) => string} format
 */
export function chartTile(title, history, series, format) {
  /** @type {[number, number][][]} */
  const runs = [[]];
  for (const [time, values] of history) {
    const value = values[series];
    if (value === null) runs.push([]);
    else runs[runs.length - 1].push([time, value]);
  }
  const points = runs.flat();
  const peak = Math.max(0, ...points.map(([, value]) => value));
  const start = points[0]?.[0] ?? 0;
  const span = (history.at(-1)?.[0] ?? 0) - start;
  const x = (/** @type {number} */ time) => (((time - start) / span) * WIDTH).toFixed(1);
  const y = (/** @type {number} */ value) => (HEIGHT - 1 - (value / (peak || 1)) * (HEIGHT - 8)).toFixed(1);
  const shapes = runs.filter((run) => run.length > 1 && span > 0).flatMap((run) => {
    const line = run.map(([time, value]) => `${x(time)},${y(value)}`).join(" ");
    const area = `${x(run[0][0])},${HEIGHT} ${line} ${x(run[run.length - 1][0])},${HEIGHT}`;
    return [svg("polygon", { points: area }), svg("polyline", { points: line })];
  });
  const waiting = history.length < 3 ? "measuring …" : "no data";
  return tile(title, points.length ? format(history.at(-1)?.[1][series]) : UNKNOWN,
    svg("svg", { class: "chart", viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" }, ...shapes),
    h("p", { class: "small muted" }, shapes.length ? `last ${duration(span)}, peak ${format(peak)}` : waiting));
}
