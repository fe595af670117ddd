// Small charts of the last minutes.

import { draw, make } from './elements.js';

const WIDTH = 240;
const HEIGHT = 48;
export const POINTS = 60;

/** `lines` are [name, values], with the newest value last and null for a gap. `print` formats a value. */
export function chart(title, lines, print) {
  const max = Math.max(...lines.flatMap(([, values]) => values), 0) || 1;
  const latest = lines.map(([name, values]) => `${name} ${formatted(values.at(-1), print)}`);
  return make(
    'figure',
    {},
    make(
      'figcaption',
      {},
      make('h3', {}, title),
      lines.map(([name, values], at) =>
        make('span', { class: `line-${at}` }, `${name} `, make('b', {}, formatted(values.at(-1), print))),
      ),
    ),
    draw(
      'svg',
      {
        viewBox: `0 0 ${WIDTH} ${HEIGHT}`,
        preserveAspectRatio: 'none',
        role: 'img',
        'aria-label': `${title}: ${latest.join(', ')}; at most ${print(max)} in the last minutes`,
      },
      lines.map(([, values], at) => draw('path', { class: `line-${at}`, d: path(values, max) })),
    ),
  );
}

const formatted = (value, print) => (value == null ? '–' : print(value));

/** Returns the SVG path of a line, with a gap for each null. */
function path(values, max) {
  const offset = POINTS - values.length;
  let pen = 'M';
  let data = '';
  for (const [at, value] of values.entries()) {
    if (value == null) {
      pen = 'M';
      continue;
    }
    const x = ((offset + at) / (POINTS - 1)) * WIDTH;
    const y = HEIGHT - 1 - (value / max) * (HEIGHT - 2);
    data += `${pen}${x.toFixed(1)} ${y.toFixed(1)}`;
    if (pen === 'M') data += 'h0.01'; // A single value shows as a dot.
    pen = 'L';
  }
  return data;
}
