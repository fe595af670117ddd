// The keys view: the tree or search results on one side, and a key or folder on the other.

import { choose } from './dialogs.js';
import { Part, make } from './elements.js';
import { addressOf, nameWarning } from './names.js';
import { may, readable } from './session.js';
import './tree.js';

const DEBOUNCE_MS = 200; // between the last keystroke and the search

class KeysView extends Part {
  begin(signal) {
    const search = make('input', {
      type: 'search',
      placeholder: 'Search keys',
      'aria-label': 'Search keys',
      autocomplete: 'off',
      spellcheck: 'false',
    });
    const create = make('button', { type: 'button', onclick: () => this.create() }, 'New key');
    this.tree = make('key-tree');
    this.results = make('div');
    this.detail = make('div', { class: 'detail' });
    create.hidden = !readable().some((prefix) => may('write', prefix));
    this.replaceChildren(
      make('div', { class: 'side' }, make('div', { class: 'tools' }, search, create), this.tree, this.results),
      this.detail,
    );
    let timer;
    search.addEventListener(
      'input',
      () => {
        clearTimeout(timer);
        timer = setTimeout(() => this.search(search.value), DEBOUNCE_MS);
      },
      { signal },
    );
  }

  search(text) {
    this.tree.hidden = text !== '';
    this.results.replaceChildren(...(text ? [make('key-search', { text })] : []));
  }

  /** Shows a key or a folder. */
  show({ name, folder }) {
    if (this.name === name && this.folder === folder) return;
    Object.assign(this, { name, folder });
    this.classList.toggle('chosen', name !== '');
    if (name || may('read', '')) {
      this.detail.replaceChildren(
        folder ? Object.assign(make('folder-page'), { path: name }) : Object.assign(make('key-page'), { key: name }),
      );
    } else {
      this.detail.replaceChildren(make('p', { class: 'quiet empty' }, 'Choose a key or a folder.'));
    }
    if (name) this.tree.reveal(name);
  }

  async create() {
    const current = this.name || readable()[0];
    const warning = make('p', { class: 'note tight', role: 'status' });
    const name = make('input', {
      value: current.slice(0, current.lastIndexOf('/') + 1),
      'aria-label': 'Name',
      spellcheck: 'false',
      autocomplete: 'off',
      autofocus: true,
      oninput: () => (warning.textContent = nameWarning(name.value)),
    });
    const form = make(
      'div',
      { class: 'fields' },
      make('label', {}, 'Name', name),
      make('p', { class: 'quiet' }, 'Use slashes to create folders, as in app/config.'),
      warning,
    );
    const done = choose('New key', form, [['create', 'Continue', 'main']]);
    if (!(await done) || !name.value) return;
    location.hash = addressOf(name.value);
    this.show({ name: name.value, folder: false });
    const page = this.detail.firstChild;
    await customElements.whenDefined('key-page');
    page.focusIfNew();
  }
}

customElements.define('keys-view', KeysView);
