// The keys view: the tree or search results on one side, and a key or folder on the other.

import { ask } from './dialogs.js';
import { Part, button, make, quiet, textField } from './elements.js';
import { addressOf, nameField } from './names.js';
import { may, readable } from './session.js';
import './tree.js';

const DEBOUNCE_MS = 200; // between the last keystroke and the search

class KeysView extends Part {
  begin() {
    const oninput = () => {
      clearTimeout(this.timer);
      this.timer = setTimeout(() => this.search(search.value), DEBOUNCE_MS);
    };
    const search = textField({ type: 'search', placeholder: 'Search keys', 'aria-label': 'Search keys', oninput });
    const create = button('New key', () => this.create());
    this.tree = make('key-tree');
    this.results = make('div');
    this.detail = make('div', { class: 'detail' });
    create.hidden = !readable().some((prefix) => may('write', prefix));
    this.replaceChildren(
      make('div', { class: 'side' }, make('div', { class: 'tools' }, search, create), this.tree, this.results),
      this.detail,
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
    const page = Object.assign(make(folder ? 'folder-page' : 'key-page'), folder ? { path: name } : { key: name });
    const hint = make('p', { class: 'quiet empty' }, 'Choose a key or a folder.');
    this.detail.replaceChildren(name || may('read', '') ? page : hint);
    if (name) this.tree.reveal(name);
  }

  async create() {
    const current = this.name || readable()[0];
    const [name, warning] = nameField(current.slice(0, current.lastIndexOf('/') + 1));
    const help = quiet('Use slashes to create folders, as in app/config.');
    let chosen = null;
    const send = async () => {
      await customElements.whenDefined('key-page');
      chosen = name.value;
    };
    const content = [make('label', {}, 'Name', name), help, warning];
    await ask('New key', { content, buttons: [['go', 'Continue', 'main']], send });
    if (chosen === null) return;
    location.hash = addressOf(chosen);
    this.show({ name: chosen, folder: false });
    this.detail.firstChild.startTyping();
  }
}

customElements.define('keys-view', KeysView);
