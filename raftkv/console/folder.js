// A folder as a table of its keys and subfolders, with buttons to export and delete it.

import { exportKeys, pause, read, readKeys, write } from './api.js';
import { choose } from './dialogs.js';
import { Part, fill, make, table } from './elements.js';
import { download } from './files.js';
import { addressOf, folderAddress, visibleKey } from './names.js';
import { whenChanged } from './pulse.js';
import { may } from './session.js';
import { count, counted, bytes as size } from './units.js';
import { bytesOf, textOf, visible } from './values.js';

const PAGE = 100;
const COUNTED_KEYS_MAX = 20_000;
const PREVIEW_LENGTH = 120;
const IDLE_FACTOR = 10; // Refreshing a large folder takes at most a tenth of the time.

/** Set `path` before adding it to the page. */
class FolderPage extends Part {
  begin(signal) {
    this.limit = PAGE;
    this.facts = make('p', { class: 'facts' });
    this.note = make('p', { class: 'note', role: 'status' });
    this.replaceChildren(make('a', { href: '#/keys', class: 'back' }, 'All keys'), pathHeading(this.path));
    this.append(this.facts, this.note);
    if (!may('read', this.path)) {
      this.say('This token may not read this folder.');
      return;
    }
    const button = (label, act, kind) => {
      const onclick = () => act.call(this).catch((problem) => this.say(problem.message, 'bad'));
      return make('button', { type: 'button', class: kind, onclick }, label);
    };
    const deletable = this.path !== '' && may('write', this.path);
    this.facts.textContent = 'Loading…';
    this.table = table('Contents', ['Name', 'Value', 'Size', 'Revision']);
    this.more = button('Show more', this.showMore);
    this.body = make(
      'div',
      { class: 'form', hidden: true },
      make(
        'div',
        { class: 'buttons' },
        button('Export', this.export),
        deletable && button('Delete folder…', this.delete, 'danger'),
      ),
      this.table,
      make('div', {}, this.more),
    );
    this.append(this.body);
    whenChanged(signal, async () => {
      const began = performance.now();
      await this.load();
      await pause((performance.now() - began) * IDLE_FACTOR);
    });
  }

  async load() {
    const attempt = (this.attempt = {});
    try {
      const [listing, counts] = await Promise.all([this.list(), this.count()]);
      if (attempt !== this.attempt) return; // A newer load has begun.
      const folders = listing.prefixes.map((prefix) => this.folderRow(prefix, counts));
      fill(this.table, [...folders, ...listing.items.map((item) => this.keyRow(item))]);
      this.facts.textContent = counts.total ? total(counts) : 'There are no keys here.';
      this.body.hidden = counts.total === 0;
      this.more.hidden = !listing.cursor;
    } catch (problem) {
      this.facts.textContent = `This folder can't be read now: ${problem.message}.`;
      throw problem;
    }
  }

  async list() {
    const listing = { items: [], prefixes: [], cursor: null };
    for (let left = this.limit; left > 0; ) {
      const query = { prefix: this.path, delimiter: '/', limit: left, cursor: listing.cursor };
      const page = await read('/v1/kv', query, this.ending.signal);
      listing.items.push(...page.items);
      listing.prefixes.push(...page.prefixes);
      listing.cursor = page.next_cursor;
      left = listing.cursor ? left - page.items.length - page.prefixes.length : 0;
    }
    return listing;
  }

  /** Counts the keys, also for each subfolder. If it stops early, `partial` is the subfolder where it did. */
  async count() {
    const counts = { total: 0, folders: new Map(), more: false, partial: null };
    let cursor = null;
    while (counts.total < COUNTED_KEYS_MAX) {
      const page = await readKeys({ prefix: this.path, limit: COUNTED_KEYS_MAX - counts.total, cursor }, this.ending.signal);
      for (const key of page.keys) {
        counts.partial = key.slice(0, key.indexOf('/', this.path.length) + 1);
        counts.folders.set(counts.partial, (counts.folders.get(counts.partial) ?? 0) + 1);
      }
      counts.total += page.keys.length;
      cursor = page.next_cursor;
      if (!cursor) return { ...counts, partial: null };
    }
    return { ...counts, more: true };
  }

  folderRow(prefix, { folders, partial }) {
    const keys = folders.has(prefix) ? total({ total: folders.get(prefix), more: prefix === partial }) : '';
    return [prefix, this.link(folderAddress(prefix), prefix), make('span', { class: 'quiet' }, keys), '', ''];
  }

  keyRow(item) {
    const bytes = bytesOf(item);
    const text = textOf(bytes);
    const value = text
      ? make('code', {}, visible(text.replace(/\s+/g, ' ').slice(0, PREVIEW_LENGTH)))
      : make('span', { class: 'quiet' }, text === '' ? 'empty' : item.content_type);
    const length = size(item.size ?? bytes.length);
    return [item.key, this.link(addressOf(item.key), item.key), value, length, `${item.mod_revision}`];
  }

  link(href, name) {
    return make('a', { href }, visibleKey(name.slice(this.path.length) || name));
  }

  showMore() {
    this.limit += PAGE;
    return this.load();
  }

  async export() {
    this.say('Exporting…');
    const { blob, keys } = await exportKeys(this.path, this.ending.signal);
    download(`${this.path.split('/').filter(Boolean).join('-') || 'raftkv'}.ndjson`, blob);
    this.say(`Exported ${counted(keys, 'key')}. “raftkv kv import” reads the file.`, 'good');
  }

  async delete() {
    const warning = make('p', {}, `This deletes ${total(await this.count())}, including those in subfolders.`);
    if (!(await choose(`Delete ${visibleKey(this.path)}?`, warning, [['delete', 'Delete', 'danger']]))) return;
    let deleted = 0;
    try {
      for (let more = true; more; ) {
        const result = await write('DELETE', '/v1/kv', { prefix: this.path });
        deleted += result.deleted;
        more = result.more;
      }
    } catch (problem) {
      throw new Error(`Stopped after deleting ${counted(deleted, 'key')}: ${problem.message}.`);
    }
    this.say(`Deleted ${counted(deleted, 'key')}.`, 'good');
    await this.load();
  }

  say(text, kind = '') {
    this.note.className = `note ${kind}`;
    this.note.textContent = text;
  }
}

const total = (counts) => (counts.more ? `at least ${count(counts.total)} keys` : counted(counts.total, 'key'));

/** The heading of a key or a folder, with a link to each folder above it. */
export function pathHeading(path) {
  const segments = path.match(/[^/]*\/|[^/]+/g) ?? [];
  let prefix = '';
  const parents = segments.slice(0, -1).map((segment) => {
    prefix += segment;
    const href = may('read', prefix) && folderAddress(prefix);
    return make(href ? 'a' : 'span', { href }, visibleKey(segment));
  });
  return make('h2', { class: 'path' }, parents, path ? visibleKey(segments.at(-1)) : 'All keys');
}

customElements.define('folder-page', FolderPage);
