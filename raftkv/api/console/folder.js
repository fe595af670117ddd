// A folder as a table of its keys and subfolders, with buttons to export, copy and delete it.

import { describeFailure, exportKeys, read, readKeys, readLimits, transact } from './api.js';
import { commandLine } from './commands.js';
import { copyButtons, undoDeletionButton } from './copy.js';
import { choose } from './dialogs.js';
import { Part, fill, make, table, ttlBadge } from './elements.js';
import { download } from './files.js';
import { addressOf, folderAddress, parameter, visibleKey } from './names.js';
import { Feed, restAfterScan } from './pulse.js';
import { may } from './session.js';
import { counted, bytes as size } from './units.js';
import { bytesOf, textOf, visible } from './values.js';

const PAGE = 100;
const COUNTED_FOLDERS_MAX = 1000; // the largest ones
const PREVIEW_LENGTH = 120;
const BYTES_PER_REST_MS = 200; // A folder of large values is refreshed less often.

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
    this.facts.append(make('span', { class: 'loading' }, 'Loading…'));
    this.table = table('Contents', ['Name', 'Value', 'Size', 'Revision']);
    this.more = button('Show more', this.showMore);
    this.body = make(
      'div',
      { class: 'form', hidden: true },
      make(
        'div',
        { class: 'buttons' },
        button('Export', this.export),
        this.path !== '' && copyButtons({ prefix: this.path }),
        deletable && button('Delete folder…', this.delete, 'danger'),
      ),
      this.table,
      make('div', {}, this.more),
    );
    this.feed = new Feed('This folder', signal, () => this.load(), { onChange: true });
    this.append(this.feed.note, this.body);
  }

  async load() {
    // Counting visits every key, so the rows don't wait for it.
    const listing = await this.list();
    const show = () => {
      const folders = listing.prefixes.map((prefix) => this.folderRow(prefix));
      fill(this.table, [...folders, ...listing.items.map((item) => this.keyRow(item))]);
    };
    show();
    this.body.hidden = listing.prefixes.length + listing.items.length === 0;
    this.more.hidden = !listing.cursor;
    this.usage = await this.count();
    show();
    this.facts.textContent = this.usage.keys ? counted(this.usage.keys, 'key') : 'There are no keys here.';
    const listedBytes = listing.items.reduce((sum, item) => sum + (item.value ?? item.base64 ?? '').length, 0);
    return restAfterScan(this.usage.keys) + listedBytes / BYTES_PER_REST_MS;
  }

  async list() {
    const listing = { items: [], prefixes: [], cursor: null };
    for (let left = this.limit; left > 0;) {
      const query = { prefix: this.path, delimiter: '/', limit: left, cursor: listing.cursor };
      const page = await read('/v1/kv', query, this.ending.signal);
      listing.items.push(...page.items);
      listing.prefixes.push(...page.prefixes);
      listing.cursor = page.next_cursor;
      left = listing.cursor ? left - page.items.length - page.prefixes.length : 0;
    }
    return listing;
  }

  count() {
    return read('/v1/usage', { prefix: this.path, limit: COUNTED_FOLDERS_MAX }, this.ending.signal);
  }

  folderRow(prefix) {
    const usage = this.usage?.folders.find((folder) => folder.prefix === prefix);
    const keys = make('span', { class: 'quiet' }, usage && counted(usage.keys, 'key'));
    return [prefix, this.link(folderAddress(prefix), prefix), keys, usage ? size(usage.bytes) : '', ''];
  }

  keyRow(item) {
    const bytes = bytesOf(item);
    const text = textOf(bytes);
    const value = text
      ? make('code', {}, visible(text.replace(/\s+/g, ' ').slice(0, PREVIEW_LENGTH)))
      : make('span', { class: 'quiet' }, text === '' ? 'empty' : item.content_type);
    const length = size(item.size ?? bytes.length);
    const name = make('span', {}, item.lease && ttlBadge(), this.link(addressOf(item.key), item.key));
    return [item.key, name, value, length, `${item.mod_revision}`];
  }

  link(href, name) {
    return make('a', { href }, visibleKey(name.slice(this.path.length) || name));
  }

  showMore() {
    this.limit += PAGE;
    return this.feed.refresh();
  }

  async export() {
    this.say('Exporting…');
    const { blob, keys } = await exportKeys(this.path, this.ending.signal);
    download(`${this.path.split('/').filter(Boolean).join('-') || 'raftkv'}.ndjson`, blob);
    this.say(`Exported ${counted(keys, 'key')}. To import the file, use “raftkv kv import”.`, 'good');
  }

  async delete() {
    const { keys, revision } = await this.count();
    const warning = make('p', {}, `This deletes ${counted(keys, 'key')}, including those in subfolders.`);
    if (!(await choose(`Delete ${visibleKey(this.path)}?`, warning, [['delete', 'Delete', 'danger']]))) return;
    let deleted = 0;
    const revisions = [];
    const report = (...note) => {
      this.say(...note);
      return this.feed.refresh();
    };
    const undo = () => (deleted ? undoDeletionButton({ prefix: this.path }, revisions, report) : '');
    try {
      for await (const page of deleteUnchanged(this.path, revision)) {
        deleted += page.deleted;
        if (page.deleted) revisions.push(page.revision);
      }
    } catch (problem) {
      const progress = deleted ? `Stopped after deleting ${counted(deleted, 'key')}. ` : '';
      this.say(progress + describeFailure(problem, deleted ? 'continued' : 'deleted'), 'bad', undo());
      return;
    }
    await report(`Deleted ${counted(deleted, 'key')}.`, 'good', undo());
  }

  say(text, kind = '', ...more) {
    this.note.className = `note ${kind}`;
    this.note.replaceChildren(text, ...more);
  }
}

/** Deletes a prefix page by page, and yields each page's result. It stops at a page with a key that was written
 * after `revision`. Comparing the whole prefix could exceed the limit on keys in a transaction. */
async function* deleteUnchanged(prefix, revision) {
  const limits = await readLimits();
  const limit = Math.min(limits.delete_keys_max, Math.ceil(limits.transaction_keys_max / 2));
  for (;;) {
    const { keys, next_cursor: more } = await readKeys({ prefix, limit });
    const bounds = more ? { start: prefix, end: `${keys.at(-1)}\0` } : { prefix };
    const range = Object.fromEntries(Object.entries(bounds).map((bound) => parameter(...bound)));
    const { succeeded, responses } = await transact({
      compare: [{ ...range, target: 'mod_revision', op: '<', value: revision + 1 }],
      success: [{ delete: range }],
    });
    if (!succeeded) {
      const command = commandLine('kv del', '--prefix', prefix);
      throw new Error(`another client has modified this folder. Try again, or use “${command}”`);
    }
    yield responses[0];
    if (!more) return;
  }
}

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
