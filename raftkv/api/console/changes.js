// The latest changes, newest first: of one key, or of a prefix.

import { follow, read } from './api.js';
import { differenceOf, newPart } from './difference.js';
import { Part, make } from './elements.js';
import { addressOf, visibleKey } from './names.js';
import { readable, scopeNote } from './session.js';
import { moment, bytes as size } from './units.js';
import { bytesOf, textOf, visible } from './values.js';

const INITIAL_ROWS = 50;
const ROWS_MAX = 200; // Older rows are removed.
const PREVIEW_LENGTH = 120;

/** Set `restores` to offer restoring old values. The list then dispatches `restore` with the item. */
class ChangeList extends Part {
  begin() {
    this.list = make('ol');
    this.extent = make('p', { class: 'quiet loading' }, 'Loading…');
    this.replaceChildren(this.list, this.extent);
  }

  /** Shows the latest changes of a range, and returns the revision at which they were read. */
  async load(range) {
    const page = await read('/v1/history', { ...range, previous: true, limit: INITIAL_ROWS });
    this.showsKeys = range.key == null;
    const shown = new Map(Array.from(this.list.children, (row) => [row.changeId, row])); // They may be open.
    this.list.replaceChildren(...page.changes.map((each) => shown.get(idOf(each)) ?? this.row(each, each.time)));
    this.extent.classList.remove('loading');
    this.oldest = page.oldest_revision;
    this.showExtent();
    return page.revision;
  }

  /** Adds the changes of one revision. */
  add(revision, changes) {
    const latest = changes.slice(-ROWS_MAX); // One deletion can have 10,000 changes.
    this.list.prepend(...latest.map((change) => this.row({ revision, ...change }, new Date())).reverse());
    while (this.list.childElementCount > ROWS_MAX) this.list.lastChild.remove();
    this.showExtent();
  }

  showExtent() {
    const rows = this.list.childElementCount;
    const shown = rows
      ? `The latest ${rows === 1 ? 'change' : `${rows} changes`}.`
      : 'No changes in the revision history.';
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
    return Object.assign(make('li', {}, row), { changeId: idOf(change) });
  }

  details(change) {
    const isPut = change.type === 'put';
    const { previous } = change;
    const restorable = isPut ? change : previous;
    const restore = () => this.dispatchEvent(new CustomEvent('restore', { detail: restorable }));
    return [
      differenceOf(previous ? bytesOf(previous) : null, isPut ? bytesOf(change) : null),
      this.showsKeys ? make('a', { href: addressOf(change.key) }, 'Open this key') : '',
      this.restores && restorable && !restorable.sha256
        ? make(
            'button',
            { type: 'button', onclick: restore },
            isPut ? 'Restore this value…' : 'Restore the deleted value…',
          )
        : '',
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
    this.prefixField = make('input', {
      value: readable()[0] ?? '',
      placeholder: 'every key',
      spellcheck: 'false',
      autocomplete: 'off',
      onchange: () => this.watch(),
    });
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
