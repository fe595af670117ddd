// Finds keys by a part of their name. Prefix matches come first, from the index. The others need a scan of all keys,
// which continues only when the user asks. When keys change, the search is repeated as far as it had come.

import { readKeys } from './api.js';
import { Part, button, make, ttlBadge, update } from './elements.js';
import { addressOf, visibleKey } from './names.js';
import { Feed } from './pulse.js';
import { readable } from './session.js';
import { count, counted } from './units.js';

const PAGE = 1000;
const PAGES = 20; // per scan
const MATCHES_MAX = 200;
const REST_MS_PER_KEY = 1;

const searching = () => make('span', { class: 'loading' }, 'Searching…');

class KeySearch extends Part {
  begin(signal) {
    this.list = make('ul', { class: 'found' });
    this.note = make('p', { class: 'quiet', role: 'status' }, searching());
    this.scans = 1;
    const further = () => {
      this.continues = this.more.hidden = true;
      this.note.replaceChildren(searching());
      feed.refresh();
    };
    this.more = button('Search further', further, { hidden: true });
    const feed = new Feed('The results', signal, () => this.search(signal), { onChange: true });
    this.replaceChildren(feed.note, this.list, this.note, this.more);
  }

  async search(signal) {
    const { continues } = this;
    this.continues = false;
    if (continues) this.scans += 1;
    else await this.start(signal);
    for (let left = continues ? 1 : this.scans; left > 0; left -= 1) await this.scan(signal);
    update(this.list, [...this.results.values()]);
    const more = this.ranges.length > 0;
    const among = more ? `the first ${count(this.scanned)} keys` : counted(this.scanned, 'key');
    update(this.note, [new Text(`${counted(this.results.size, 'match', 'matches')} in ${among}`)]);
    this.more.hidden = !more;
    return REST_MS_PER_KEY * this.scanned;
  }

  async start(signal) {
    const text = this.getAttribute('text');
    this.results = new Map();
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
  }

  /** Earlier results stay until there are more than those, or the search ends. */
  add(items) {
    for (const { key, lease } of items)
      this.results.set(key, make('li', {}, make('a', { href: addressOf(key) }, visibleKey(key)), lease && ttlBadge()));
    if (this.results.size > this.list.childElementCount) update(this.list, [...this.results.values()]);
  }
}

customElements.define('key-search', KeySearch);
