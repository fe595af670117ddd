// Line-by-line diffs of two values.

import { make } from './elements.js';
import { counted } from './units.js';
import { indent, jsonProblem, print, textOf, visible } from './values.js';

const CELLS_MAX = 4_000_000; // in the table of `middle`, which then takes 16 MB
const CONTEXT_LINES = 3; // unchanged lines around each change
const LINES_MAX = 2000;

/** Returns pairs of a mark and a line: '-' if it is only in `before`, '+' if only in `after`, and ' ' if in both. */
export function difference(before, after) {
  const [start, end] = commonEnds(before, after);
  const both = (line) => [' ', line];
  return [
    ...before.slice(0, start).map(both),
    ...middle(before.slice(start, before.length - end), after.slice(start, after.length - end)),
    ...before.slice(before.length - end).map(both),
  ];
}

/** Returns how many lines are equal at the start and at the end. */
function commonEnds(before, after) {
  let start = 0;
  let end = 0;
  const shorter = Math.min(before.length, after.length);
  while (start < shorter && before[start] === after[start]) start += 1;
  while (end < shorter - start && before.at(-1 - end) === after.at(-1 - end)) end += 1;
  return [start, end];
}

/** Returns the changed part of a text, for a preview. */
export function newPart(before, after) {
  const [old, updated] = [before.split('\n'), after.split('\n')];
  const [start, end] = commonEnds(old, updated);
  return updated.slice(start, updated.length - end).join('\n') || after;
}

/** Diffs by the longest common subsequence. Texts that are too long for its table are shown as replaced. */
function middle(before, after) {
  const [rows, columns] = [before.length, after.length];
  if (!rows || !columns || rows * columns > CELLS_MAX) {
    return [...before.map((line) => ['-', line]), ...after.map((line) => ['+', line])];
  }
  const width = columns + 1;
  const shared = new Uint32Array((rows + 1) * width); // lines in common from (row, column) on
  for (let row = rows - 1; row >= 0; row -= 1) {
    for (let column = columns - 1; column >= 0; column -= 1) {
      const at = row * width + column;
      const equal = before[row] === after[column];
      shared[at] = equal ? shared[at + width + 1] + 1 : Math.max(shared[at + width], shared[at + 1]);
    }
  }
  const diff = [];
  let [row, column] = [0, 0];
  while (row < rows || column < columns) {
    if (row < rows && column < columns && before[row] === after[column]) {
      diff.push([' ', before[row]]);
      row += 1;
      column += 1;
    } else if (
      column === columns ||
      (row < rows && shared[(row + 1) * width + column] >= shared[row * width + column + 1])
    ) {
      diff.push(['-', before[row]]);
      row += 1;
    } else {
      diff.push(['+', after[column]]);
      column += 1;
    }
  }
  return diff;
}

/** Renders a unified diff. Null stands for a value that does not exist. */
export function differenceOf(before, after) {
  const [old, updated] = linesOf(before, after);
  return render(difference(old, updated), 'Changes');
}

/** Renders two values side by side, each with its own lines marked. */
export function sideBySide(left, right) {
  const lines = difference(...linesOf(left.bytes, right.bytes));
  const without = (mark) => lines.filter(([kind]) => kind !== mark);
  const column = (title, own) => make('section', { 'aria-label': title }, make('h3', {}, title), render(own, title));
  return make('div', { class: 'beside' }, column(left.title, without('+')), column(right.title, without('-')));
}

/** Returns the lines of both values, as text or else as hex. Single-line JSON is indented first. If the line
 * endings differ, one line says so, and the others are compared without them. */
function linesOf(...values) {
  const texts = values.map((bytes) => (bytes === null ? '' : textOf(bytes)));
  if (texts.includes(null)) return values.map((bytes) => (bytes?.length ? print('hex', bytes).split('\n') : []));
  const flat = texts.some((text) => !text.trim().includes('\n') && /^\s*[[{]/.test(text));
  const indented =
    flat && texts.every((text) => !text || !jsonProblem(text)) ? texts.map((text) => text && indent(text)) : texts;
  const compared = indented[0] === indented[1] ? texts : indented;
  const endings = texts.map((text) => ({ '\n': 'LF', '\r\n': 'CRLF' })[/\r?\n/.exec(text)]);
  const remark = (at) => (endings.every(Boolean) && endings[0] !== endings[1] ? [`(${endings[at]} line endings)`] : []);
  return compared.map((text, at) => (text === '' ? [] : [...remark(at), ...text.split(/\r?\n/)]));
}

function render(lines, title) {
  const near = new Set();
  lines.forEach(([mark], at) => {
    if (mark !== ' ') for (let other = at - CONTEXT_LINES; other <= at + CONTEXT_LINES; other += 1) near.add(other);
  });
  const rows = [];
  let skipped = 0;
  const skip = () => {
    if (skipped) rows.push(make('span', { class: 'skipped' }, `${counted(skipped, 'equal line')}\n`));
    skipped = 0;
  };
  for (const [at, [mark, line]] of lines.entries()) {
    if (rows.length >= LINES_MAX) {
      rows.push(make('span', { class: 'skipped' }, `${lines.length - at} more lines\n`));
      return framed(rows, title);
    }
    if (near.size && !near.has(at)) {
      skipped += 1;
      continue;
    }
    skip();
    rows.push(make({ '-': 'del', '+': 'ins', ' ': 'span' }[mark], {}, `${mark} ${visible(line)}\n`));
  }
  skip();
  return framed(rows.length ? rows : [make('span', { class: 'skipped' }, 'empty\n')], title);
}

const framed = (rows, title) =>
  make('pre', { class: 'difference', tabindex: 0, role: 'group', 'aria-label': title }, rows);
