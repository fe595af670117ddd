// Finds keys by a part of their name. Prefix matches come first, from the index. The others need a scan of all keys,
// which continues only when the user asks.

import { readKeys } from './api.js';
import { Part, make, ttlBadge } from './elements.js';
import { addressOf, visibleKey } from './names.js';
import { Feed } from './pulse.js';
import { readable } from './session.js';
import { count, counted } from './units.js';

const PAGE = 1000;
const PAGES = 20; // per scan
const MATCHES_MAX = 200;

class KeySearch extends Part {
  begin(signal) {
    this.list = make('ul', { class: 'found' });
    this.note = make('p', { class: 'quiet', role: 'status' }, 'Searching…');
    this.more = make('button', { type: 'button', hidden: true, onclick: () => feed.refresh() }, 'Search further');
    // A search is repeated only if it has failed.
    const feed = new Feed('The results', signal, () => this.search(signal).then(() => Infinity));
    this.replaceChildren(feed.note, this.list, this.note, this.more);
  }

  async search(signal) {
    this.note.replaceChildren(make('span', { class: 'loading' }, 'Searching…'));
    if (!this.scanned || !this.ranges.length) await this.start(signal);
    await this.scan(signal);
  }

  async start(signal) {
    this.list.replaceChildren();
    const text = this.getAttribute('text');
    this.results = new Set();
    this.scanned = 0;
    this.ranges = readable().map((prefix) => ({ prefix, cursor: null }));
    for (const { prefix } of this.ranges) {
      const narrow = text.startsWith(prefix) ? text : prefix.startsWith(text) ? prefix : null;
      if (narrow === null) continue;
      const page = await readKeys({ prefix: narrow, limit: MATCHES_MAX }, signal);
      this.add(page.items);
    }
  }

  /** Scans the next pages. */
  async scan(signal) {
    const text = this.getAttribute('text').toLowerCase();
    const limit = this.results.size + MATCHES_MAX;
    for (let pages = 0; pages < PAGES && this.ranges.length && this.results.size < limit; pages += 1) {
      const range = this.ranges[0];
      const page = await readKeys({ ...range, limit: PAGE }, signal);
      this.scanned += page.items.length;
      this.add(page.items.filter(({ key }) => key.toLowerCase().includes(text)));
      range.cursor = page.next_cursor;
      if (!range.cursor) this.ranges.shift();
    }
    const more = this.ranges.length > 0;
    const among = more ? `the first ${count(this.scanned)} keys` : counted(this.scanned, 'key');
    this.note.textContent = `${counted(this.results.size, 'match', 'matches')} in ${among}`;
    this.more.hidden = !more;
  }

  add(items) {
    for (const { key, lease } of items) {
      if (this.results.has(key)) continue;
      this.results.add(key);
      this.list.append(make('li', {}, make('a', { href: addressOf(key) }, visibleKey(key)), lease && ttlBadge()));
    }
  }
}

customElements.define('key-search', KeySearch);
