// Charts of the last minutes, and the time axis that they share with the backups' timeline.
//
// Positions are percentages, so a chart fits any width without scaling its text.

import { draw, make } from './elements.js';
import { moment } from './units.js';

const SPAN_MS_MIN = 60_000;
const DAY_S = 86_400;
const STEPS_S = [1, 5, 10, 20, 30, 60, 120, 300, 600, 1800, 3600, 7200, 21_600, 43_200, DAY_S];

/** `lines` are [name, class, a function that picks the value from a point]. `print` formats a value. `idle` is the text
 * of a chart without values. */
export class Chart {
  chosenAt = null; // the time under the pointer

  constructor(title, lines, print, idle) {
    Object.assign(this, { title, lines, print, idle });
    this.legend = make('p', { class: 'legend' });
    this.time = make('time', { class: 'quiet' });
    this.plot = draw('svg', {
      role: 'img',
      tabindex: 0,
      onpointermove: (event) => this.choose(this.from + shareAt(this.plot, event) * (this.to - this.from)),
      onpointerleave: () => this.choose(null),
      onblur: () => this.choose(null),
      onkeydown: ({ key }) => this.step({ ArrowLeft: -1, ArrowRight: 1 }[key]),
    });
    const caption = make('figcaption', {}, make('h3', {}, title), this.time, this.legend);
    this.element = make('figure', { class: 'chart' }, caption, this.plot);
  }

  show(points, elections) {
    const to = points.at(-1)?.at ?? Date.now();
    Object.assign(this, { points, elections, to, from: Math.min(points[0]?.at ?? to, to - SPAN_MS_MIN) });
    this.render();
  }

  choose(at) {
    this.chosenAt = at;
    this.render();
  }

  step(by) {
    const next = this.points[this.points.indexOf(this.point) + by];
    if (next) this.choose(next.at);
  }

  /** The point that the legend describes: the nearest to the pointer, or else the latest. */
  get point() {
    const distance = ({ at }) => Math.abs(at - (this.chosenAt ?? this.to));
    return this.points.reduce((best, each) => (distance(each) < distance(best) ? each : best), { at: 0 });
  }

  render() {
    const { points, lines, print, from, to, point } = this;
    const values = lines.flatMap(([, , pick]) => points.map(pick)).filter((value) => value != null);
    const top = roundedUp(Math.max(0, ...values) || 1);
    const x = (at) => (100 * (at - from)) / (to - from);
    const y = (value) => 100 - (100 * value) / top;
    const rule = (at, kind) => draw('line', { class: kind, x1: `${x(at)}%`, x2: `${x(at)}%`, y2: '100%' });
    const text = (pick) => (pick(point) == null ? '–' : print(pick(point)));
    const scale = [0, top / 2, top].flatMap((value) => [
      draw('line', { class: 'grid', x2: '100%', y1: `${y(value)}%`, y2: `${y(value)}%` }),
      draw('text', { class: 'scale', x: -6, y: `${y(value)}%` }, value ? values.length > 0 && print(value) : '0'),
    ]);
    const curves = lines.flatMap(([, kind, pick]) =>
      runs(points, pick).flatMap((run) => {
        const line = `M${run.map((each) => `${x(each.at).toFixed(2)} ${y(pick(each)).toFixed(2)}`).join('L')}h.01`;
        return [
          draw('path', { class: `area ${kind}`, d: `${line}V100H${x(run[0].at)}z` }),
          draw('path', { class: `curve ${kind}`, d: line }),
        ];
      }),
    );
    const elections = this.elections.filter(({ at }) => at >= from);
    const last = elections.at(-1); // Only it has a label, because those of a series would overlap.
    const isChosen = this.chosenAt !== null && point.at > 0;
    this.plot.replaceChildren(
      ...scale,
      ...timeAxis(from, to, 3),
      draw('svg', { viewBox: '0 0 100 100', preserveAspectRatio: 'none', 'aria-hidden': 'true' }, curves),
      ...elections.map(({ at }) => rule(at, 'election')),
      last
        ? draw('text', { class: 'elected', x: `${Math.min(x(last.at), 88)}%`, y: -5 }, `${last.leader} elected`)
        : '',
      values.length ? '' : draw('text', { x: '50%', y: '32%' }, points.length > 1 ? this.idle : 'Measuring…'),
      isChosen ? rule(point.at, 'cursor') : '',
    );
    this.time.textContent = isChosen ? moment(point.at) : '';
    this.legend.replaceChildren(
      ...lines.map(([name, kind, pick]) =>
        make('span', {}, make('i', { class: kind }), `${name} `, make('b', {}, text(pick))),
      ),
    );
    this.plot.setAttribute(
      'aria-label',
      `${this.title}: ${lines.map(([name, , pick]) => `${name} ${text(pick)}`).join(', ')}`,
    );
  }
}

/** Returns how far along an element the pointer is, from 0 to 1. */
export function shareAt(element, { clientX }) {
  const { left, width } = element.getBoundingClientRect();
  return Math.min(1, Math.max(0, (clientX - left) / width));
}

/** Draws about `count` round local times below an SVG that spans from `from` to `to`. */
export function timeAxis(from, to, count) {
  const leastS = (to - from) / 1000 / count;
  const stepS = STEPS_S.find((step) => step >= leastS) ?? Math.ceil(leastS / DAY_S) * DAY_S;
  const [step, offset] = [stepS * 1000, new Date(to).getTimezoneOffset() * 60_000];
  const format = stepS >= DAY_S ? { day: 'numeric', month: 'short' } : { timeStyle: stepS < 60 ? 'medium' : 'short' };
  const ticks = [];
  for (let at = Math.ceil((from - offset) / step) * step + offset; at <= to; at += step) {
    const x = `${(100 * (at - from)) / (to - from)}%`;
    ticks.push(draw('line', { class: 'grid', x1: x, x2: x, y2: '100%' }));
    ticks.push(draw('text', { x, y: '100%', dy: 16 }, new Date(at).toLocaleString('en-GB', format)));
  }
  return ticks;
}

/** Returns the top of a scale, whose half is a round number too. */
function roundedUp(value) {
  const unit = 10 ** Math.floor(Math.log10(value));
  return unit * ([1, 2, 3, 4, 6, 8].find((factor) => factor * unit >= value) ?? 10);
}

/** Splits the points at those that have no value. */
function runs(points, pick) {
  const found = [[]];
  for (const point of points) {
    if (pick(point) == null) found.push([]);
    else found.at(-1).push(point);
  }
  return found.filter((run) => run.length);
}
