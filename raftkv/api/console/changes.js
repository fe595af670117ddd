// The latest changes, newest first: of one key, or of a prefix.

import { follow, read } from './api.js';
import { differenceOf, newPart } from './difference.js';
import { Part, button, make, quiet, textField } from './elements.js';
import { addressOf, visibleKey } from './names.js';
import { readable, scopeNote } from './session.js';
import { moment, bytes as size } from './units.js';
import { bytesOf, textOf, visible } from './values.js';

const PAGE = 50;
const ROWS_MAX = 200; // Older rows are removed, unless the user has asked for them.
const PREVIEW_LENGTH = 120;

/** Set `restores` to offer restoring old values. The list then dispatches `restore` with the item. */
class ChangeList extends Part {
  begin() {
    this.list = make('ol');
    this.extent = make('p', { class: 'quiet loading' }, 'Loading…');
    this.more = button('Show more', () => this.showMore(), { hidden: true });
    this.wanted = PAGE;
    this.replaceChildren(this.list, make('div', { class: 'tools' }, this.extent, this.more));
  }

  get latest() {
    return this.list.firstChild?.change;
  }

  /** Shows the latest changes of a range, and returns the revision at which they were read. */
  async load(range) {
    this.range = range;
    const page = await this.read(this.wanted);
    this.showsKeys = range.key == null;
    const shown = new Map(Array.from(this.list.children, (row) => [idOf(row.change), row])); // They may be open.
    this.list.replaceChildren(...page.changes.map((each) => shown.get(idOf(each)) ?? this.row(each, each.time)));
    this.extent.classList.remove('loading');
    this.showPage(page, this.wanted);
    return page.revision;
  }

  read(limit, before = null) {
    return read('/v1/history', { ...this.range, previous: true, limit, before });
  }

  /** The last row's revision may have further changes, so it is read again. */
  async showMore() {
    const last = this.list.lastChild;
    const { revision } = last.change;
    const rows = [...this.list.children].filter(({ change }) => change.revision === revision);
    const shown = new Set(rows.map(({ change }) => idOf(change)));
    let page = await this.read(shown.size + PAGE, revision + 1);
    const isStuck = page.changes.every((each) => shown.has(idOf(each))); // No page can begin within a revision.
    if (isStuck) page = await this.read(shown.size + PAGE, revision);
    if (last !== this.list.lastChild) return;
    if (isStuck && shown.size > 1) last.append(quiet(`Further changes of revision ${revision} may be missing.`));
    this.list.append(...page.changes.filter((each) => !shown.has(idOf(each))).map((each) => this.row(each, each.time)));
    this.wanted = Math.max(PAGE, this.list.childElementCount);
    this.showPage(page, shown.size + PAGE);
  }

  /** A short page may have reached one of the node's limits, so only another request shows that it is the last. */
  async showPage({ changes, oldest_revision: oldest }, limit) {
    this.oldest = oldest;
    this.showExtent();
    const isLast = async () => (await this.read(1, changes.at(-1).revision).catch(() => null))?.changes.length === 0;
    this.more.hidden = changes.length === 0 || (changes.length < limit && (await isLast()));
  }

  /** Adds the changes of one revision. */
  add(revision, changes) {
    const rowsMax = Math.max(ROWS_MAX, this.wanted);
    if (this.list.childElementCount + changes.length > rowsMax) this.more.hidden = false;
    const latest = changes.slice(-rowsMax); // One deletion can have 10,000 changes.
    this.list.prepend(...latest.map((change) => this.row({ revision, ...change }, new Date())).reverse());
    while (this.list.childElementCount > rowsMax) this.list.lastChild.remove();
    this.showExtent();
  }

  showExtent() {
    const rows = this.list.childElementCount;
    const shown = ['No changes in the revision history.', 'The latest change.'][rows] ?? `The latest ${rows} changes.`;
    this.extent.textContent =
      this.oldest > 1 ? `${shown} Changes up to revision ${this.oldest} have been compacted.` : shown;
  }

  row(change, time) {
    const { key, previous, revision } = change;
    const isPut = change.type === 'put';
    const action = isPut ? (previous ? 'changed' : 'created') : change.cause;
    const summary = make(
      'summary',
      {},
      make('time', {}, moment(time)),
      make('span', { class: `did ${action}` }, action),
      this.showsKeys && make('span', { class: 'name' }, visibleKey(key)),
      make('span', { class: 'preview' }, isPut ? preview(change) : ''),
      make('span', { class: 'revision' }, `revision ${revision}`),
    );
    const row = make('details', {}, summary);
    row.addEventListener('toggle', () => row.append(...this.details(change)), { once: true });
    return Object.assign(make('li', {}, row), { change });
  }

  details(change) {
    const isPut = change.type === 'put';
    const { previous } = change;
    const restorable = isPut ? change : previous;
    const label = isPut ? 'Restore this value…' : 'Restore the deleted value…';
    const restore = () => this.dispatchEvent(new CustomEvent('restore', { detail: restorable }));
    return [
      differenceOf(previous ? bytesOf(previous) : null, isPut ? bytesOf(change) : null),
      this.showsKeys ? make('a', { href: addressOf(change.key) }, 'Open this key') : '',
      this.restores && restorable && !restorable.sha256 ? button(label, restore) : '',
    ];
  }
}

const idOf = ({ revision, key }) => `${revision} ${key}`;

function preview(change) {
  const text = textOf(bytesOf(change));
  if (text === null) return size(bytesOf(change).length);
  const before = change.previous && textOf(bytesOf(change.previous));
  return visible((before ? newPart(before, text) : text).slice(0, PREVIEW_LENGTH).replace(/\s+/g, ' '));
}

customElements.define('change-list', ChangeList);

/** The live view of all changes. */
class ChangesView extends Part {
  begin(signal) {
    this.prefixField = textField({ value: readable()[0], placeholder: 'every key', onchange: () => this.watch() });
    this.note = make('p', { class: 'freshness failed', role: 'status' });
    this.list = make('change-list');
    this.replaceChildren(
      make('div', { class: 'tools' }, make('label', {}, 'Key prefix', this.prefixField)),
      scopeNote((prefix) => {
        this.prefixField.value = prefix;
        this.watch();
      }),
      this.note,
      this.list,
    );
    signal.addEventListener('abort', () => this.watching.abort());
    this.watch();
  }

  /** Watches the prefix until it is edited or the view is closed. */
  watch() {
    this.watching?.abort();
    this.watching = new AbortController();
    this.note.textContent = '';
    const list = make('change-list'); // The rows of another prefix must not stay, or arrive late.
    this.list.replaceWith(list);
    this.list = list;
    const prefix = this.prefixField.value;
    follow({ prefix, previous: true }, this.watching.signal, {
      load: () => list.load({ prefix }),
      onChange: ({ revision, changes }) => list.add(revision, changes),
      note: this.note,
    });
  }
}

customElements.define('changes-view', ChangesView);
