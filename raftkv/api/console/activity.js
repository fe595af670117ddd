// What this page has seen of the cluster since it was opened. It is recorded whichever view is shown.

import { between, scrape } from './metrics.js';
import { pulse } from './pulse.js';

const KEPT_MS = 600_000;
const EVENTS_MAX = 100;
const UNWATCHED_MS = 5000; // between scrapes while no chart is shown, because they cost more than the status
const GAP_MS = 20_000; // A hidden tab doesn't poll, and an average over its absence would hide what happened.

/** Dispatches `point` after each scrape. Times are those of the browser. */
class Activity extends EventTarget {
  points = []; // {at, ...the result of `between`}, oldest first. A point with only `at` is a gap.
  events = []; // {at, text, kind}, oldest first. An election also has its `leader`.
  scraped = new Map(); // the last scrape of each node, because a load balancer may switch between them
  isWatched = false;

  observe() {
    const { status, responding } = pulse;
    if (!status) return;
    const note = (text, kind, more) => this.events.push({ at: Date.now(), text, kind, ...more });
    const responds = new Map(status.members.map((member) => [member.name, member.responds]));
    responds.set(status.name, responding);
    for (const [name, now] of responds) {
      if (this.responds?.get(name) !== !now) continue;
      if (now) note(`${name} is responding again`, 'good');
      else note(`${name}${name === this.led?.leader ? ', the leader,' : ''} stopped responding`, 'bad');
    }
    const { leader, term } = status;
    if (leader && this.responds && term !== this.led?.term) {
      const before = this.led && this.led.leader !== leader ? `, replacing ${this.led.leader}` : '';
      note(`${leader} was elected in term ${term}${before}`, 'elected', { leader });
    }
    if (leader) this.led = { leader, term };
    this.responds = responds;
    this.events = this.events.slice(-EVENTS_MAX);
    this.measure();
  }

  async measure() {
    if (this.measuring || (!this.isWatched && Date.now() - this.points.at(-1)?.at < UNWATCHED_MS)) return;
    this.measuring = true;
    const now = pulse.responding ? await scrape().catch(() => null) : null;
    const before = this.scraped.get(now?.node);
    if (now) this.scraped.set(now.node, now);
    else this.scraped.clear();
    const at = Date.now();
    this.points = this.points.filter((point) => at - point.at < KEPT_MS);
    this.points.push({ at, ...(before && now && now.at - before.at < GAP_MS && between(before, now)) });
    this.measuring = false;
    this.dispatchEvent(new Event('point'));
  }
}

export const activity = new Activity();
pulse.addEventListener('poll', () => activity.observe());
activity.observe();
