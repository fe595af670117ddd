// Recognizes, checks and highlights JSON and YAML.

import { make } from './elements.js';
import { isJsonType, jsonProblem } from './values.js';
import { scanYaml } from './yaml.js';

const SCANNED_MAX = 100_000; // Typing would lag in longer text.
const JSON_TOKEN = /("(?:[^"\\\n]|\\.)*"?)(\s*:)?|-?\d[\d.eE+-]*|true|false|null/g;
const VALID_JSON_TOKEN =
  /([ \t\n\r]*)(?:("(?:[ !#-[\]-\uffff]|\\["\\/bfnrt]|\\u[\da-fA-F]{4})*")|([[\]{}:,])|(-?(?:0|[1-9]\d*)(?:\.\d+)?(?:[eE][+-]?\d+)?|true|false|null))?/gy;

/** Returns 'json', 'yaml' or ''. Most values have no content type, so the key's name and the text count too. */
export function languageOf(key, type, text) {
  if (isJsonType(type)) return 'json';
  if (/^[^;]*[/+-]ya?ml\b/i.test(type) || /\.ya?ml$/i.test(key)) return 'yaml';
  if (/\.json$/i.test(key) || (/^\s*[[{]/.test(text) && !jsonProblem(text))) return 'json';
  if (text.length > SCANNED_MAX || (text.match(/^ *(?:- +)?[\w.-]+:(?: |$)/gm)?.length ?? 0) < 2) return '';
  return scanYaml(text).problem ? '' : 'yaml';
}

/** Returns the `verdict` to show, whether it is a `problem`, and the highlighted `nodes`, or null for plain text. */
export function inspect(language, text) {
  const short = text.length <= SCANNED_MAX;
  if (language === 'json') {
    const problem = jsonProblem(text);
    const verdict = problem ? `Not valid JSON: ${problem}` : 'Valid JSON';
    return { verdict, problem: problem !== '', nodes: short ? highlight(text, jsonTokens(text)) : null };
  }
  if (language !== 'yaml' || !short) return { verdict: '', problem: false, nodes: null };
  const { tokens, problem } = scanYaml(text);
  const verdict = problem ? `Not valid YAML. ${problem}` : 'No YAML errors found';
  return { verdict, problem: problem !== '', nodes: highlight(text, tokens) };
}

/** Returns the offset of the problem that `inspect` has reported. */
export const problemOffset = (language, text) => (language === 'json' ? jsonOffset(text) : scanYaml(text).offset);

/** Finds the first token that JSON does not allow. Many errors of `JSON.parse` have no position. */
function jsonOffset(text) {
  const value = ['string', 'literal', '[', '{'];
  const closers = [];
  let allowed = value;
  for (const { 1: space, 2: string, 3: mark, 4: literal, index } of text.matchAll(VALID_JSON_TOKEN)) {
    const kind = string ? (allowed.includes('name') ? 'name' : 'string') : literal ? 'literal' : mark;
    if (!allowed.includes(kind)) return index + space.length;
    if (kind === '[' || kind === '{') closers.push(kind === '[' ? ']' : '}');
    else if (kind === closers.at(-1)) closers.pop();
    const closer = closers.at(-1);
    const member = closer === '}' ? ['name'] : value;
    const successors = { '[': [...member, ']'], '{': [...member, '}'], ',': member, name: [':'], ':': value };
    allowed = successors[kind] ?? (closer ? [',', closer] : []);
  }
  return text.length;
}

function jsonTokens(text) {
  return Array.from(text.matchAll(JSON_TOKEN), ({ 0: token, 1: string, 2: colon, index }) => [
    index,
    index + (string ?? token).length,
    colon ? 'name' : string ? 'string' : 'literal',
  ]);
}

function highlight(text, tokens) {
  const nodes = document.createDocumentFragment();
  let at = 0;
  for (const [start, end, kind] of tokens) {
    nodes.append(text.slice(at, start), make('span', { class: kind }, text.slice(start, end)));
    at = end;
  }
  nodes.append(`${text.slice(at)}\n`); // A text area shows the empty line after a final newline.
  return nodes;
}
