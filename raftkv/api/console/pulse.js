// Polls the node's status every two seconds, and keeps the views' data fresh.

import { Problem, REFUSED_REST_MS, read, setLeaderless } from './api.js';
import { make } from './elements.js';
import { moment } from './units.js';

const INTERVAL_MS = 2000;
const TIMEOUT_MS = 4000;
const SCAN_REST_MS = 0.2; // for each key, so that repeated scans take a small share of the node's time

/** Dispatches `poll` after each attempt. If the node rejects the token, it stops and dispatches `unauthenticated`. */
class Pulse extends EventTarget {
  status = null; // the last /v1/status
  responding = true; // whether that is from the last attempt that the rate limit let through
  throttled = false; // whether the token's rate limit refused the last attempt
  loggedOut = false; // whether a proxy rejected it, because the user's login has expired
  since = new Date(); // the time of the last response
  running = false; // whether a user is signed in

  constructor() {
    super();
    document.addEventListener('visibilitychange', () => document.hidden || this.poll());
    setInterval(() => document.hidden || this.poll(), INTERVAL_MS);
  }

  start() {
    this.running = true;
    return this.poll();
  }

  async poll() {
    if (this.polling || !this.running) return;
    this.polling = true;
    try {
      this.status = await read('/v1/status', {}, AbortSignal.timeout(TIMEOUT_MS));
      this.responding = true;
      this.throttled = this.loggedOut = false;
      this.since = new Date();
    } catch (problem) {
      this.throttled = problem.code === 'rate_limited';
      this.loggedOut = problem.code === 'proxy_login';
      // Any other error may be a proxy's, which answers for a dead node.
      if (!this.throttled || !this.status) this.responding = false;
      if (problem.code === 'unauthenticated') this.running = false;
    }
    setLeaderless(this.responding && !this.status.ready);
    this.polling = false;
    this.dispatchEvent(new Event(this.running ? 'poll' : 'unauthenticated'));
  }
}

export const pulse = new Pulse();

/** Returns how long to rest after a request that visits so many keys. */
export const restAfterScan = (keys = pulse.status?.keys ?? 0) => keys * SCAN_REST_MS;

/** Calls `load` now and after each poll, until the signal aborts. Its `note` says when `what` is old or missing.
 *
 * `load` may return how many milliseconds to rest, if it was expensive. With `onChange`, it is called again only for a
 * new revision. A load that fails is repeated after the next poll. */
export class Feed {
  note = make('p', { class: 'freshness' });
  dueAt = 0;
  pending = 0;
  last = Promise.resolve();

  constructor(what, signal, load, { onChange = false } = {}) {
    Object.assign(this, { what, signal, load, onChange });
    pulse.addEventListener('poll', () => this.poll(), { signal });
    this.refresh();
  }

  poll() {
    if (pulse.throttled) return this.fail('this token is over its rate limit');
    if (pulse.loggedOut) return this.fail('your login has expired');
    if (!pulse.responding) return this.fail('the node is not responding');
    // The warning about the node's own copy ends now, so what was read from that copy must go too.
    if (this.ready === false && pulse.status.ready) return this.pending || this.refresh();
    const isCurrent = this.onChange && this.revision === pulse.status.revision;
    return this.pending || isCurrent || Date.now() < this.dueAt || this.refresh();
  }

  /** Loads take turns, so that a slow one can't replace the result of a later one. */
  refresh() {
    this.pending += 1;
    const attempt = () => this.attempt().finally(() => (this.pending -= 1));
    return (this.last = this.last.then(attempt, attempt));
  }

  async attempt() {
    const revision = pulse.status?.revision;
    this.ready = pulse.status?.ready;
    try {
      const restMs = (await this.load()) ?? 0;
      Object.assign(this, { revision, loadedAt: Date.now(), dueAt: Date.now() + restMs });
      const again = make('button', { type: 'button', class: 'link', onclick: () => this.refresh() }, 'Refresh');
      this.note.classList.remove('failed');
      this.note.replaceChildren(
        ...(restMs > 2 * INTERVAL_MS ? [`${this.what} as of ${moment(this.loadedAt)}.`, again] : []),
      );
    } catch (problem) {
      if (this.signal.aborted) return;
      if (!(problem instanceof Problem)) throw problem;
      this.fail(problem.message);
      if (problem.status === 403 || problem.status === 504) this.dueAt = Date.now() + REFUSED_REST_MS;
    }
  }

  fail(reason) {
    Object.assign(this, { revision: null, dueAt: 0 });
    const shown = this.loadedAt ? ` Showing data from ${moment(this.loadedAt)}.` : '';
    this.note.classList.add('failed');
    this.note.textContent = `${this.what} can't be read now: ${reason.replace(/[^.?]$/, '$&.')}${shown}`;
  }
}
