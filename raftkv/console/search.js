// Finds keys by a part of their name. Those that begin with it come first, from the index. The others are looked for
// page by page, and only as far as the person wants.

import { readKeys } from './api.js';
import { Part, make } from './elements.js';
import { addressOf, visibleKey } from './names.js';
import { readable } from './session.js';
import { count, counted } from './units.js';

const PAGE = 1000;
const PAGES = 20; // that are looked through at once
const FOUND_MAX = 200;

class KeySearch extends Part {
  begin(signal) {
    this.list = make('ul', { class: 'found' });
    this.note = make('p', { class: 'quiet', role: 'status' });
    this.on = make('button', { type: 'button', hidden: true, onclick: () => this.look(signal) }, 'Search further');
    this.replaceChildren(this.list, this.note, this.on);
    this.start(signal);
  }

  async start(signal) {
    const text = this.getAttribute('text');
    this.found = new Set();
    this.seen = 0;
    this.places = readable().map((prefix) => ({ prefix, cursor: null }));
    for (const { prefix } of this.places) {
      const narrow = text.startsWith(prefix) ? text : prefix.startsWith(text) ? prefix : null;
      if (narrow === null) continue;
      const page = await readKeys({ prefix: narrow, limit: FOUND_MAX }, signal);
      this.add(page.keys);
    }
    await this.look(signal);
  }

  /** Looks through some pages more. */
  async look(signal) {
    const text = this.getAttribute('text').toLowerCase();
    const most = this.found.size + FOUND_MAX;
    for (let pages = 0; pages < PAGES && this.places.length && this.found.size < most; pages += 1) {
      const place = this.places[0];
      const page = await readKeys({ ...place, limit: PAGE }, signal);
      this.seen += page.items.length;
      this.add(page.keys.filter((key) => key.toLowerCase().includes(text)));
      place.cursor = page.next_cursor;
      if (!place.cursor) this.places.shift();
    }
    const more = this.places.length > 0;
    const among = more ? `the first ${count(this.seen)} keys` : counted(this.seen, 'key');
    this.note.textContent = `${counted(this.found.size, 'match', 'matches')} in ${among}`;
    this.on.hidden = !more;
  }

  add(keys) {
    for (const key of keys) {
      if (this.found.has(key)) continue;
      this.found.add(key);
      this.list.append(make('li', {}, make('a', { href: addressOf(key) }, visibleKey(key))));
    }
  }
}

customElements.define('key-search', KeySearch);
