// What was changed, newest first: of one key, or everywhere.

import { follow, read } from './api.js';
import { differenceOf, newPart } from './difference.js';
import { Part, make } from './elements.js';
import { addressOf, visibleKey } from './names.js';
import { readable } from './session.js';
import { moment, bytes as size } from './units.js';
import { bytesOf, textOf, visible } from './values.js';

const FIRST = 50;
const ROWS_MAX = 200; // on the page; older ones go
const PREVIEW = 120; // letters

/** Set `restores` if values may be put back: then it sends the event `restore` with an item. */
class ChangeList extends Part {
  begin() {
    this.list = make('ol');
    this.none = make('p', { class: 'quiet', hidden: true }, 'The history has no changes here.');
    this.replaceChildren(this.list, this.none);
  }

  /** Shows the latest changes of a range, and returns the revision up to which that is. */
  async load(range) {
    const page = await read('/v1/history', { ...range, previous: true, limit: FIRST });
    this.named = range.key == null;
    this.list.replaceChildren(...page.changes.map((change) => this.row(change, change.time)));
    this.none.hidden = page.changes.length > 0;
    return page.revision;
  }

  /** Adds a message of a watch. */
  add(revision, changes) {
    this.none.hidden = true;
    this.list.prepend(...changes.map((change) => this.row({ revision, ...change }, new Date())).reverse());
    while (this.list.childElementCount > ROWS_MAX) this.list.lastChild.remove();
  }

  row(change, time) {
    const { key, previous, revision } = change;
    const isPut = change.type === 'put';
    const did = isPut ? (previous ? 'changed' : 'created') : change.cause;
    const summary = make(
      'summary',
      {},
      make('time', {}, moment(time)),
      make('span', { class: `did ${did}` }, did),
      this.named && make('span', { class: 'name' }, visibleKey(key)),
      make('span', { class: 'preview' }, isPut ? preview(change) : ''),
      make('span', { class: 'revision' }, `revision ${revision}`),
    );
    const row = make('details', {}, summary);
    row.addEventListener('toggle', () => row.append(...this.opened(change)), { once: true });
    return make('li', {}, row);
  }

  opened(change) {
    const isPut = change.type === 'put';
    const { previous } = change;
    const restorable = isPut ? change : previous;
    const restore = () => this.dispatchEvent(new CustomEvent('restore', { detail: restorable }));
    return [
      differenceOf(previous ? bytesOf(previous) : null, isPut ? bytesOf(change) : null),
      this.named ? make('a', { href: addressOf(change.key) }, 'Open this key') : '',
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

function preview(change) {
  const text = textOf(bytesOf(change));
  if (text === null) return size(bytesOf(change).length);
  const before = change.previous && textOf(bytesOf(change.previous));
  return visible((before ? newPart(before, text) : text).slice(0, PREVIEW).replace(/\s+/g, ' '));
}

customElements.define('change-list', ChangeList);

/** The view of all changes, as they happen. */
class ChangesView extends Part {
  begin(signal) {
    this.beginning = make('input', {
      value: readable()[0] ?? '',
      placeholder: 'every key',
      spellcheck: 'false',
      autocomplete: 'off',
      onchange: () => this.watch(),
    });
    this.note = make('p', { class: 'note', role: 'status' });
    this.list = make('change-list');
    this.replaceChildren(
      make('div', { class: 'tools' }, make('label', {}, 'Keys that begin with', this.beginning)),
      this.note,
      this.list,
    );
    signal.addEventListener('abort', () => this.watching.abort());
    this.watch();
  }

  /** Follows the prefix until another one is typed, or the view is left. */
  watch() {
    this.watching?.abort();
    this.watching = new AbortController();
    this.note.textContent = '';
    const prefix = this.beginning.value;
    follow({ prefix, previous: true }, this.watching.signal, {
      begin: () => this.list.load({ prefix }),
      tell: ({ revision, changes }) => this.list.add(revision, changes),
      fail: (problem) => (this.note.textContent = problem.message),
    });
  }
}

customElements.define('changes-view', ChangesView);
