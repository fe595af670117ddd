// Polls the node every two seconds, and dispatches `poll` for the views to refresh.

import { Problem, read } from './api.js';

const INTERVAL_MS = 2000;
const TIMEOUT_MS = 4000;

class Pulse extends EventTarget {
  cluster = null; // the last /v1/cluster
  status = null; // the last /v1/status
  responding = true;
  since = new Date(); // the time of the last response

  start() {
    document.addEventListener('visibilitychange', () => document.hidden || this.poll());
    setInterval(() => document.hidden || this.poll(), INTERVAL_MS);
    return this.poll();
  }

  async poll() {
    if (this.polling) return;
    this.polling = true;
    const timeout = AbortSignal.timeout(TIMEOUT_MS);
    try {
      [this.cluster, this.status] = await Promise.all([
        read('/v1/cluster', {}, timeout),
        read('/v1/status', {}, timeout),
      ]);
      this.responding = true;
      this.since = new Date();
    } catch (problem) {
      this.responding = problem.status !== 0;
      if (problem.status === 401) this.dispatchEvent(new Event('unauthenticated'));
    }
    this.polling = false;
    this.dispatchEvent(new Event('poll'));
  }
}

export const pulse = new Pulse();

/** Calls `refresh` now, and after each poll that finds a new revision, until the signal aborts. If a request in it
 * fails, it is called again after the next poll. */
export function whenChanged(signal, refresh) {
  let seen = null;
  let busy = false;
  const poll = async () => {
    const revision = pulse.status?.revision;
    if (busy || revision === seen || !pulse.responding) return;
    busy = true;
    try {
      await refresh();
      seen = revision;
    } catch (problem) {
      if (!(problem instanceof Problem)) throw problem;
    } finally {
      busy = false;
    }
  };
  pulse.addEventListener('poll', poll, { signal });
  poll();
}
