// A folder as a table of its keys and subfolders, with buttons to export, copy and delete it.

import { describeFailure, exportKeys, read, readFolder, readKeys, readLimits, transact } from './api.js';
import { commandLine } from './commands.js';
import { copyButtons, undoDeletionButton } from './copy.js';
import { ask } from './dialogs.js';
import { drafts } from './drafts.js';
import { Part, button, fill, make, statusLine, table, ttlBadge } from './elements.js';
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
    this.note = statusLine();
    this.replaceChildren(...pathHeading(this.path), this.facts, this.note);
    if (!may('read', this.path)) {
      this.note.say('This token may not read this folder.');
      return;
    }
    const remove = () => ask(`Delete ${visibleKey(this.path)}?`, () => this.askToDelete());
    const deletable = this.path !== '' && may('write', this.path);
    this.facts.append(make('span', { class: 'loading' }, 'Loading…'));
    this.table = table('Contents', ['Name', 'Value', 'Size', 'Revision']);
    this.more = button('Show more', () => this.showMore());
    const buttons = make(
      'div',
      { class: 'buttons' },
      button('Export', () => this.export().catch((problem) => this.note.say(problem.message, 'bad'))),
      this.path !== '' && copyButtons({ prefix: this.path }),
      deletable && button('Delete folder…', remove, { class: 'danger' }),
    );
    this.body = make('div', { class: 'form', hidden: true }, buttons, this.table, make('div', {}, this.more));
    this.feed = new Feed('This folder', signal, () => this.load(), { onChange: true });
    this.append(this.feed.note, this.body);
  }

  async load() {
    // Counting visits every key, so the rows don't wait for it.
    const listing = await readFolder({ prefix: this.path }, this.limit, this.ending.signal);
    const show = () => {
      const folders = listing.prefixes.map((prefix) => this.folderRow(prefix));
      fill(this.table, [...folders, ...listing.items.map((item) => this.keyRow(item))]);
    };
    show();
    this.body.hidden = listing.prefixes.length + listing.items.length === 0;
    this.more.hidden = !listing.more;
    this.usage = await this.count();
    show();
    this.facts.textContent = this.usage.keys ? counted(this.usage.keys, 'key') : 'There are no keys here.';
    const listedBytes = listing.items.reduce((sum, item) => sum + (item.value ?? item.base64 ?? '').length, 0);
    return restAfterScan(this.usage.keys) + listedBytes / BYTES_PER_REST_MS;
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
    this.note.say('Exporting…');
    const { blob, keys } = await exportKeys(this.path, this.ending.signal);
    download(`${this.path.split('/').filter(Boolean).join('-') || 'raftkv'}.ndjson`, blob);
    this.note.say(`Exported ${counted(keys, 'key')}. To import the file, use “raftkv kv import”.`, 'good');
  }

  async askToDelete() {
    const { keys, revision } = await this.count();
    if (!keys) throw new Error('There are no keys here');
    const edited = [...drafts.keys()].filter((key) => key.startsWith(this.path)).map(visibleKey);
    const content = [
      `This deletes ${counted(keys, 'key')}, including those in subfolders.`,
      'Any locks and elections in this folder end. Undo can’t restore them, or keys with a TTL or a lease.',
      ...edited.map((key) => `Your unsaved changes to ${key} stay in this tab.`),
    ].map((text) => make('p', {}, text));
    return { content, buttons: [['delete', 'Delete', 'danger']], send: () => this.delete(revision) };
  }

  async delete(revision) {
    let deleted = 0;
    const revisions = [];
    const report = (...note) => {
      this.note.say(...note);
      this.feed.refresh();
    };
    const undo = () => (deleted ? undoDeletionButton({ prefix: this.path }, revisions, report) : '');
    try {
      for await (const page of deleteUnchanged(this.path, revision)) {
        deleted += page.deleted;
        if (page.deleted) revisions.push(page.revision);
      }
      report(`Deleted ${counted(deleted, 'key')}.`, 'good', undo());
    } catch (problem) {
      const progress = deleted ? `Stopped after deleting ${counted(deleted, 'key')}. ` : '';
      report(progress + describeFailure(problem, deleted ? 'continued' : 'deleted'), 'bad', undo());
    }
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

/** The link back to the tree, and the heading of a key or a folder, with a link to each folder above it. */
export function pathHeading(path) {
  const segments = path.match(/[^/]*\/|[^/]+/g) ?? [];
  let prefix = '';
  const parents = segments.slice(0, -1).map((segment) => {
    prefix += segment;
    const href = may('read', prefix) && folderAddress(prefix);
    return make(href ? 'a' : 'span', { href }, visibleKey(segment));
  });
  const heading = make('h2', { class: 'path' }, parents, path ? visibleKey(segments.at(-1)) : 'All keys');
  return [make('a', { href: '#/keys', class: 'back' }, 'All keys'), heading];
}

customElements.define('folder-page', FolderPage);
