// Formats and splits JSON as text. Parsing it into values would round numbers above 2^53, and drop repeated keys.

const TOKENS = /"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\],:]|[^\s{}[\],:"]+/g;
/** Deeper documents stay as they are, since their indentation grows with the square of their length. */
const DEPTH_MAX = 32;

/** The tokens of a JSON object or array. Throws for any other text. @param {string} text */
function tokensOf(text) {
  const value = JSON.parse(text);
  if (typeof value !== "object" || value === null) throw new SyntaxError("Expected an object");
  return text.match(TOKENS) ?? [];
}

/** @param {string} token */
const nesting = (token) => Number(token === "{" || token === "[") - Number(token === "}" || token === "]");

/** Indents a JSON object or array, and returns any other text unchanged. @param {string} text */
export function formatted(text) {
  let tokens;
  try {
    tokens = tokensOf(text);
  } catch {
    return text;
  }
  let [result, depth, last] = ["", 0, ""];
  for (const token of tokens) {
    const [isAfterOpening, isClosing] = [nesting(last) > 0, nesting(token) < 0];
    if (isClosing) depth -= 1;
    if (last === "," || isAfterOpening !== isClosing) result += `\n${"  ".repeat(depth)}`;
    result += token === ":" ? ": " : token;
    if (nesting(token) > 0 && ++depth > DEPTH_MAX) return text;
    last = token;
  }
  return result;
}

/** The members of a JSON object, each value as its text. Throws for any other text. @param {string} text */
export function members(text) {
  const [first, ...tokens] = tokensOf(text);
  if (first !== "{") throw new SyntaxError("Expected an object");
  /** @type {Map<string, string>} */
  const all = new Map();
  let [depth, start] = [1, 0];
  tokens.forEach((token, at) => {
    depth += nesting(token);
    if (depth > 1 || (depth === 1 && token !== ",")) return;
    if (at > start) all.set(JSON.parse(tokens[start]), tokens.slice(start + 2, at).join(""));
    start = at + 1;
  });
  return all;
}

/** The inverse of `members`, indented. @param {Map<string, string>} all */
export const fromMembers = (all) => formatted(`{${[...all].map(([key, value]) => `${JSON.stringify(key)}:${value}`)}}`);
