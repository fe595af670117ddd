// Small charts of the last minutes.

import { draw, make } from './elements.js';

const WIDTH = 240;
const HEIGHT = 48;
export const POINTS = 60;

/** `lines` are [name, values]: the newest value last, null where nothing was measured. `print` writes a value. */
export function chart(title, lines, print) {
  const most = Math.max(...lines.flatMap(([, values]) => values), 0) || 1;
  const shown = lines.map(([name, values]) => `${name} ${formatted(values.at(-1), print)}`);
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
        'aria-label': `${title}: ${shown.join(', ')}; at most ${print(most)} in the last minutes`,
      },
      lines.map(([, values], at) => draw('path', { class: `line-${at}`, d: path(values, most) })),
    ),
  );
}

const formatted = (value, print) => (value == null ? '–' : print(value));

/** A line with a gap wherever nothing was measured. */
function path(values, most) {
  const left = POINTS - values.length;
  let pen = 'M';
  let drawn = '';
  for (const [at, value] of values.entries()) {
    if (value == null) {
      pen = 'M';
      continue;
    }
    const x = ((left + at) / (POINTS - 1)) * WIDTH;
    const y = HEIGHT - 1 - (value / most) * (HEIGHT - 2);
    drawn += `${pen}${x.toFixed(1)} ${y.toFixed(1)}`;
    if (pen === 'M') drawn += 'h0.01'; // a single value shows as a dot
    pen = 'L';
  }
  return drawn;
}
