// The tree of keys, split at slashes. A folder loads its rows when it is opened, a page at a time, so the number of
// keys does not matter.

import { readFolder } from './api.js';
import { Part, make, ttlBadge } from './elements.js';
import { addressOf, folderAddress, visibleKey } from './names.js';
import { Feed } from './pulse.js';
import { readable } from './session.js';

const PAGE = 200;
const REST_MS_PER_ROW = 3;
const ARROW_PX = 22; // The width of the arrow in front of a folder.

/** The keys that begin with `prefix`, up to the next slash. */
class Folder {
  rows = new Map(); // elements, by the full name of the key or folder
  count = PAGE; // how many rows may be shown
  loading = Promise.resolve();

  constructor(prefix, level, list) {
    Object.assign(this, { prefix, level, list });
    this.more = rowOf('Show more', level, 'more', () => this.load(PAGE));
  }

  /**
   * Reloads the visible rows and `more` further ones, and then the open subfolders. Loads take turns, or a slow
   * refresh would replace the rows of a later load with its own, older and fewer ones.
   */
  async load(more = 0) {
    this.count += more;
    const read = () => this.read(this.count);
    await (this.loading = this.loading.then(read, read));
    await Promise.all([...this.rows.values()].filter(isOpen).map((row) => row.folder.load()));
  }

  async read(count) {
    const { items, prefixes, more } = await readFolder({ prefix: this.prefix, keys_only: true }, count);
    const entries = [...items.map(({ key }) => [key, false]), ...prefixes.map((prefix) => [prefix, true])];
    entries.sort(([one], [other]) => (one < other ? -1 : 1));
    this.show(entries, more);
    for (const { key, lease } of items) {
      const label = this.rows.get(key).firstChild;
      if (!lease) label.firstElementChild?.remove();
      else if (!label.firstElementChild) label.prepend(ttlBadge());
    }
  }

  /** `entries` has pairs of a name and whether it is a folder. Rows that stay keep their element and their state. */
  show(entries, hasMore = false) {
    const names = [...this.rows.keys()];
    const same = names.length === entries.length && names.every((name, at) => name === entries[at][0]);
    if (same && hasMore === this.list.contains(this.more)) return;
    const focused = document.activeElement;
    this.rows = new Map(entries.map(([name, isFolder]) => [name, this.rows.get(name) ?? this.row(name, isFolder)]));
    this.list.replaceChildren(...this.rows.values(), ...(hasMore ? [this.more] : []));
    if (this.list.contains(focused)) focused.focus();
  }

  row(name, isFolder) {
    const label = visibleKey(name.slice(this.prefix.length) || name);
    const show = () => (location.hash = addressOf(name));
    const row = isFolder ? folderRow(name, label, this.level) : rowOf(label, this.level, 'key', show);
    return Object.assign(row, { fullName: name });
  }
}

const isOpen = (row) => row.getAttribute('aria-expanded') === 'true';

/** `activate` is what a click or the Enter key does. */
function rowOf(label, level, kind, activate) {
  const attributes = { role: 'treeitem', 'aria-level': level, 'aria-label': label, tabindex: -1, class: kind };
  return Object.assign(make('li', attributes, make('span', {}, label)), { activate });
}

function folderRow(prefix, label, level) {
  const row = rowOf(label, level, 'folder', async () => {
    // The first click shows the folder, and only a second one closes it.
    await setOpen(row, !isOpen(row) || location.hash !== folderAddress(prefix));
    location.hash = folderAddress(prefix);
  });
  const list = make('ul', { role: 'group', hidden: true });
  row.setAttribute('aria-expanded', 'false');
  row.append(list);
  row.folder = new Folder(prefix, level + 1, list);
  return row;
}

/** Opens or closes a folder. */
async function setOpen(row, open) {
  if (open) await row.folder.load();
  row.setAttribute('aria-expanded', open);
  row.lastChild.hidden = !open;
}

export class KeyTree extends Part {
  begin(signal) {
    const list = make('ul', { role: 'tree', 'aria-label': 'Keys', hidden: true });
    this.note = make('p', { class: 'quiet' }, make('span', { class: 'loading' }, 'Loading…'));
    this.root = new Folder('', 1, list);
    this.addEventListener('click', (event) => this.onClick(event), { signal });
    this.addEventListener('keydown', (event) => this.onKeyDown(event), { signal });
    addEventListener('hashchange', () => this.mark(), { signal });
    const feed = new Feed('The keys', signal, () => this.load(), { onChange: true });
    this.replaceChildren(feed.note, list, this.note);
  }

  async load() {
    const prefixes = readable();
    await (prefixes[0] === '' ? this.root.load() : this.loadPrefixes(prefixes));
    const empty = this.root.rows.size === 0;
    this.root.list.hidden = empty;
    this.note.hidden = !empty;
    this.note.textContent = prefixes.length ? 'There are no keys yet.' : 'This token may not read any key.';
    this.mark();
    await this.expandToPending();
    return REST_MS_PER_ROW * this.querySelectorAll('li').length;
  }

  /** For a token that may read only some prefixes: each of them is a folder. */
  async loadPrefixes(prefixes) {
    const first = this.root.list.hidden; // until a load has succeeded
    this.root.show(prefixes.map((prefix) => [prefix, true]));
    const rows = [...this.root.rows.values()];
    await Promise.all(rows.map((row) => (first ? setOpen(row, true) : isOpen(row) && row.folder.load())));
  }

  /** Opens the folders that lead to a key, as soon as the tree is loaded. */
  reveal(key) {
    this.pendingKey = key;
    return this.expandToPending();
  }

  async expandToPending() {
    const key = this.pendingKey;
    if (!key || !this.root.rows.size) return;
    this.pendingKey = null;
    let folder = this.root;
    for (;;) {
      const row = [...folder.rows.values()].find((entry) => entry.folder && key.startsWith(entry.fullName));
      if (!row) break;
      if (!isOpen(row)) await setOpen(row, true);
      folder = row.folder;
    }
    this.mark();
    this.querySelector('[aria-selected="true"]')?.scrollIntoView({ block: 'nearest' });
  }

  /** Marks the selected row. Only one row is a tab stop, and the arrow keys reach the others. */
  mark() {
    const rows = [...this.querySelectorAll('li')];
    for (const row of rows) {
      const address = row.fullName && (row.folder ? folderAddress : addressOf)(row.fullName);
      row.setAttribute('aria-selected', address === location.hash);
    }
    if (rows.some((row) => row.tabIndex === 0 && row.checkVisibility())) return;
    const stop = rows.find((row) => row.getAttribute('aria-selected') === 'true') ?? rows[0];
    stop?.setAttribute('tabindex', 0);
  }

  onClick({ target, offsetX }) {
    const row = target.closest('li');
    return row?.folder && offsetX < ARROW_PX ? this.toggle(row) : this.press(row);
  }

  /** Opens or closes a folder without showing it. */
  toggle(row) {
    return this.press(row, () => setOpen(row, !isOpen(row)));
  }

  async press(row, activate = row?.activate) {
    if (!row) return;
    this.focusOn(row);
    await activate();
    this.mark();
  }

  focusOn(row) {
    if (!row) return;
    for (const other of this.querySelectorAll('[tabindex="0"]')) other.tabIndex = -1;
    row.tabIndex = 0;
    row.focus();
  }

  /** Implements the keyboard interaction of the ARIA tree pattern. */
  onKeyDown(event) {
    const row = event.target.closest('li');
    const rows = [...this.querySelectorAll('li')].filter((entry) => entry.checkVisibility());
    const at = rows.indexOf(row);
    const steps = {
      ArrowDown: () => this.focusOn(rows[at + 1]),
      ArrowUp: () => this.focusOn(rows[at - 1]),
      Home: () => this.focusOn(rows[0]),
      End: () => this.focusOn(rows.at(-1)),
      ArrowRight: () => (row.folder && !isOpen(row) ? this.toggle(row) : row.folder && this.focusOn(rows[at + 1])),
      ArrowLeft: () => (isOpen(row) ? this.toggle(row) : this.focusOn(row.parentElement.closest('li'))),
      Enter: () => this.press(row),
      ' ': () => this.press(row),
    };
    const step = steps[event.key];
    if (!row || !step || event.ctrlKey || event.metaKey || event.altKey) return;
    event.preventDefault();
    step();
  }
}

customElements.define('key-tree', KeyTree);
