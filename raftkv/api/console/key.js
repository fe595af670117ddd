// The page of one key: its value and history. Saving never overwrites another client's change unasked.

import { Problem, describeFailure, follow, read, readKeys, readLimits, transact, transfer, write } from './api.js';
import { showCurl } from './commands.js';
import { copyButtons, undoDeletionButton } from './copy.js';
import { choose } from './dialogs.js';
import { sideBySide, differenceOf } from './difference.js';
import { Part, button, make, menu } from './elements.js';
import { chooseFile, download, imageUrl } from './files.js';
import { pathHeading } from './folder.js';
import { folderAddress, parameter, visibleKey } from './names.js';
import { pulse } from './pulse.js';
import { may } from './session.js';
import { counted, moment, seconds, bytes as size } from './units.js';
import { bytesOf, print, textOf } from './values.js';
import './changes.js';
import './editor.js';

/** A value with the revision that wrote it; 0 stands for a key that doesn't exist. */
const ABSENT = { bytes: new Uint8Array(), type: 'text/plain', revision: 0, version: 0 };

const TTL_UNITS = { s: 'seconds', m: 'minutes', h: 'hours', d: 'days' };

const valueOf = (item) => ({
  bytes: bytesOf(item),
  type: item.content_type,
  revision: item.mod_revision,
  version: item.version,
  lease: item.lease,
  large: item.sha256 && { size: item.size, sha256: item.sha256 },
});

/** Unsaved edits by key, which are kept while other keys are open. */
const drafts = new Map();
addEventListener(
  'beforeunload',
  (event) => (drafts.size || document.querySelector('progress')) && event.preventDefault(),
);

/** Set `key` before adding it to the page. */
class KeyPage extends Part {
  begin(signal) {
    const heading = pathHeading(this.key);
    this.expiry = make('span', { class: 'tight' });
    this.facts = make('p', { class: 'facts' });
    this.note = make('p', { class: 'note', role: 'status' });
    this.replaceChildren(make('a', { href: '#/keys', class: 'back' }, 'All keys'), heading, this.facts, this.note);
    if (!may('read', this.key)) {
      this.say('This token may not read this key.');
      return;
    }
    this.facts.append(make('span', { class: 'loading' }, 'Loading…'));
    this.writable = may('write', this.key);
    this.editor = Object.assign(make('value-editor', { onedit: () => this.edited() }), { key: this.key });
    const press = (act) => () => act.call(this).catch((problem) => this.say(problem.message, 'bad'));
    this.saveButton = make('button', { type: 'button', class: 'main', onclick: press(this.save) }, 'Save…');
    this.undoButton = make(
      'button',
      { type: 'button', onclick: () => this.show(this.theirs ?? this.base) },
      'Undo changes',
    );
    this.deleteButton = make('button', { type: 'button', class: 'danger', onclick: press(this.delete) }, 'Delete…');
    this.downloadButton = make('button', { type: 'button', onclick: press(this.download) }, 'Download');
    this.ttlButton = make('button', { type: 'button', onclick: press(this.setTtl) }, 'Set TTL…');
    const uploadButton = make('button', { type: 'button', onclick: press(this.upload) }, 'Upload…');
    const curlButton = button('Copy as curl…', () => showCurl(this.key, this.base, this.writable));
    const [duplicateButton, renameButton] = copyButtons({ key: this.key });
    this.copyButtons = [duplicateButton, renameButton].filter(Boolean);
    this.changes = make('change-list', { onrestore: (event) => press(this.restore.bind(this, event.detail))() });
    this.changes.restores = this.writable;
    this.digest = make('code', { class: 'digest' });
    this.transfers = make('div');
    const buttons = make(
      'div',
      { class: 'buttons' },
      this.writable
        ? [
            this.saveButton,
            this.undoButton,
            renameButton,
            menu('More', [duplicateButton, this.ttlButton, uploadButton, this.downloadButton, curlButton], signal),
            this.deleteButton,
          ]
        : [this.downloadButton, ...this.copyButtons, curlButton],
    );
    this.form = make(
      'div',
      { class: 'form', hidden: true },
      this.digest,
      this.editor,
      this.transfers,
      buttons,
      make('h3', {}, 'History'),
      this.changes,
    );
    const freshness = make('p', { class: 'freshness failed', role: 'status' });
    this.append(freshness, this.form);
    pulse.addEventListener('poll', () => this.showExpiry(), { signal });
    follow({ key: this.key, previous: true }, signal, {
      load: () => this.load(),
      onChange: (message) => this.changed(message),
      note: freshness,
    });
  }

  /** Loads the history first, so that the value is never older than the changes that follow. */
  async load() {
    const revision = await this.changes.load({ key: this.key });
    this.receive(await this.current(), revision);
    this.form.hidden = false;
    if (this.awaitsFocus) this.focusIfNew();
    return revision;
  }

  /** Once the key has loaded, lets the user type its value, unless it exists or the user is typing elsewhere. */
  focusIfNew() {
    this.awaitsFocus = !this.base;
    if (this.base?.revision === 0 && !document.activeElement?.matches('input')) this.editor.area.focus();
  }

  async current() {
    try {
      return valueOf(await read('/v1/kv', { key: this.key, format: 'json' }));
    } catch (problem) {
      if (problem.code !== 'key_not_found') throw problem;
      return ABSENT;
    }
  }

  changed({ revision, changes }) {
    this.changes.add(revision, changes);
    const change = changes.at(-1);
    if (revision > this.seen) this.receive(change.type === 'put' ? valueOf(change) : ABSENT, revision);
  }

  /** Handles the value that the key has at a revision. An unsaved edit is kept. */
  receive(value, revision) {
    const first = !this.base;
    this.seen = revision;
    const draft = drafts.get(this.key);
    if (first) this.show(draft?.base ?? value);
    if (first && !value.revision) this.sayAbsent();
    if (first && draft) {
      this.editor.resume(draft.state);
      this.say('Your changes are not saved yet.');
    }
    if (value.revision === this.base.revision) return;
    if (!draft || this.editor.holds(value)) {
      this.show(value);
      this.say(`Changed at ${moment(new Date())}.`);
      return;
    }
    this.theirs = value;
    this.warn();
  }

  /** Points to the folder of the same name, if there is one. */
  async sayAbsent() {
    const text = 'This key does not exist yet.';
    this.say(text);
    const prefix = `${this.key}/`;
    const { keys } = await readKeys({ prefix, limit: 1 }, this.ending.signal);
    if (keys.length && this.note.textContent === text)
      this.say(`${text} `, '', make('a', { href: folderAddress(prefix) }, `Open the folder ${visibleKey(prefix)}`));
  }

  warn() {
    const compare = make('button', { type: 'button', onclick: () => this.compare() }, 'Compare…');
    this.say('Another client changed this key.', 'bad', compare);
  }

  /** Shows a value that is in the store. */
  show(value) {
    Object.assign(this, { base: value, theirs: null });
    drafts.delete(this.key);
    this.editor.show(value.bytes, value.type, !this.writable);
    this.digest.textContent = value.large ? textOf(value.bytes) : '';
    const length = size(value.large?.size ?? value.bytes.length);
    const facts = [`revision ${value.revision}`, `written ${counted(value.version, 'time')}`, length];
    this.facts.replaceChildren(value.revision ? facts.join(' · ') : '', this.expiry);
    this.showExpiry();
  }

  async showExpiry() {
    const id = this.base?.lease;
    const lease = id && (await read(`/v1/leases/${id}`, {}, this.ending.signal).catch(() => null));
    if (id !== this.base?.lease) return;
    const text = lease ? `expires in ${seconds(lease.expires_in_ms / 1000)}` : 'expires';
    this.expiry.textContent = id ? ` · ${text} with lease ${id}` : '';
  }

  edited() {
    const changed = !this.editor.holds(this.base);
    if (changed) drafts.set(this.key, { base: this.base, state: this.editor.state });
    else drafts.delete(this.key);
    this.saveButton.disabled = this.editor.problem !== '' || (!changed && this.base.revision !== 0);
    this.undoButton.hidden = !changed;
    this.editor.hidden = this.saveButton.hidden = Boolean(this.base.large) && !changed;
    this.deleteButton.hidden = this.downloadButton.hidden = this.ttlButton.hidden = this.base.revision === 0;
    this.ttlButton.disabled = changed; // It writes a revision, which would conflict with the edit.
    for (const each of this.copyButtons) Object.assign(each, { hidden: this.base.revision === 0, disabled: changed });
  }

  say(text, kind = '', ...more) {
    this.note.className = `note ${kind}`;
    this.note.replaceChildren(text, ...more);
  }

  // --- writing --------------------------------------------------------------------------------------------------

  /** Shows the diff, and saves the edit if the user confirms. */
  async save() {
    if (this.theirs) return this.compare();
    const { bytes, type } = this.editor;
    const before = this.base.revision ? this.base : null;
    const retyped = before && before.type !== type && make('p', {}, `Type: ${before.type} → ${type}`);
    const warning = this.editor.warning && make('p', { class: 'bad' }, this.editor.warning);
    const src = textOf(bytes) === null && imageUrl(bytes);
    const change = src ? make('img', { src, alt: 'The new image' }) : differenceOf(before?.bytes ?? null, bytes);
    const content = make('div', { class: 'fields' }, warning || null, retyped, change);
    const title = `${before ? 'Save' : 'Create'} ${visibleKey(this.key)}?`;
    return (await choose(title, content, [['save', 'Save', 'main']])) && this.put(this.base);
  }

  /** Writes the edit if the key is still at the revision of `base`. */
  async put(base) {
    const { bytes, type } = this.editor;
    this.say('Saving…');
    this.editor.inert = true; // Anything typed now would be lost.
    try {
      const { revision } = await putIfUnchanged(this.key, base, bytes, type);
      this.saved({ ...base, large: null, bytes, type, revision, version: base.version + 1 });
    } catch (problem) {
      if (problem.code !== 'precondition_failed') throw failure(problem, 'saved');
      const now = await this.current();
      if (now.revision && this.editor.holds(now)) return this.saved(now);
      this.theirs = now;
      return this.compare();
    } finally {
      this.editor.inert = false;
    }
    return true;
  }

  saved(value) {
    this.wrote(value, value.revision);
    this.say(`Saved as revision ${value.revision}.`, 'good');
  }

  /** The response to a write may arrive after the watch has delivered other clients' later writes. */
  wrote(value, revision) {
    if (revision >= this.seen) this.show(value);
  }

  /** Resolves a conflict: shows both values, and lets the user choose. */
  async compare() {
    const { theirs } = this;
    const { problem } = this.editor;
    if (problem) return this.say(`${problem} Correct that first, or undo your changes.`, 'bad');
    const title = theirs.revision ? `Theirs, revision ${theirs.revision}` : 'Theirs: deleted';
    const both = sideBySide({ title, bytes: theirs.bytes }, { title: 'Yours', bytes: this.editor.bytes });
    const choice = await choose('Another client changed this key', both, [
      ['theirs', 'Take theirs', 'main'],
      ['yours', 'Save yours instead', 'danger'],
    ]);
    if (choice === 'yours') return this.put(theirs);
    if (choice === null) return this.warn();
    this.show(this.theirs ?? this.base); // It may have changed again, even to the user's value.
    return this.say('');
  }

  async delete() {
    const query = { key: this.key, if_revision: this.base.revision }; // The watch updates `base` behind the dialog.
    const { lease } = this.base;
    const content = make('p', {}, 'You can restore the value from the key’s history until that is compacted.');
    if (!(await choose(`Delete ${visibleKey(this.key)}?`, content, [['delete', 'Delete', 'danger']]))) return;
    const { revision } = await write('DELETE', '/v1/kv', query).catch((problem) => {
      throw failure(problem, 'deleted');
    });
    this.wrote(ABSENT, revision);
    this.say('Deleted.', 'good', lease ? '' : undoDeletionButton({ key: this.key }, [revision], this.say.bind(this)));
  }

  async setTtl() {
    const amount = make('input', { type: 'number', min: 1, value: 1, required: true, autofocus: true });
    const unit = make(
      'select',
      { 'aria-label': 'Unit' },
      Object.entries(TTL_UNITS).map(([value, label]) => make('option', { value, selected: value === 'h' }, label)),
    );
    const { lease, revision } = this.base;
    const form = make(
      'div',
      { class: 'fields' },
      make('div', { class: 'tools' }, make('label', {}, 'Delete this key after', amount), unit),
      lease && make('p', { class: 'quiet' }, `This detaches the key from lease ${lease}.`),
    );
    const buttons = [['set', 'Set TTL', 'main'], ...(lease ? [['keep', 'Never expire']] : [])];
    const choice = await choose(`TTL of ${visibleKey(this.key)}`, form, buttons);
    if (!choice) return;
    const expiry = choice === 'set' ? { ttl: `${amount.valueAsNumber}${unit.value}` } : { no_ttl: true };
    await write('POST', '/v1/kv', { key: this.key, op: 'touch', ...expiry, if_revision: revision }).catch((problem) => {
      throw failure(problem, 'changed');
    });
  }

  /** Loads a file into the editor, and offers to save it. */
  async upload() {
    const file = await chooseFile();
    if (!file) return;
    const limits = await readLimits();
    const { values } = await read('/v1/status');
    const limit = Math.max(limits.value_bytes_max, values?.enabled ? limits.large_value_bytes_max : 0);
    if (file.size > limit) throw new Error(`${file.name} is too large: the maximum value size is ${size(limit)}.`);
    if (file.size > limits.value_bytes_max) {
      await this.uploadLarge(file);
      return;
    }
    this.editor.show(new Uint8Array(await file.arrayBuffer()), file.type || 'application/octet-stream', false);
    if (!this.saveButton.disabled) await this.save();
  }

  /** Streams a file to the store, unless the key changes meanwhile. The watch then shows the new value. */
  async uploadLarge(file) {
    const { revision, lease } = this.base;
    const title = `${revision ? 'Save' : 'Create'} ${visibleKey(this.key)}?`;
    const content = make('p', {}, `${file.name} is ${size(file.size)}. Stay on this page until it is uploaded.`);
    if (!(await choose(title, content, [['save', 'Upload', 'main']]))) return;
    this.show(this.theirs ?? this.base); // The file replaces any unsaved edit.
    const headers = { 'Content-Type': file.type || 'application/octet-stream' };
    const query = { key: this.key, if_revision: revision, lease };
    const response = await this.transfer('PUT', query, file.size, { file, headers }).catch((problem) => {
      throw failure(problem, 'saved');
    });
    const saved = JSON.parse(await response.text()).revision;
    const now = await this.current();
    if (!drafts.has(this.key)) this.wrote(now, now.revision);
    this.seen = Math.max(this.seen, saved);
    this.say(`Saved as revision ${saved}.`, 'good');
  }

  /** Downloads the stored value, without unsaved edits. */
  async download() {
    const { bytes, large, revision } = this.theirs ?? this.base;
    const headers = { 'If-Match': `"${revision}"` };
    const data = large ? await this.transfer('GET', { key: this.key }, large.size, { headers }) : bytes;
    download(this.key.split('/').findLast(Boolean) ?? 'value', data);
  }

  /** Runs a transfer with a progress bar. Leaving the page cancels it. */
  transfer(method, query, max, options) {
    const bar = make('progress', { max, value: 0, 'aria-label': options.file ? 'Upload' : 'Download' });
    this.transfers.append(bar);
    const progress = (done) => (bar.value = done);
    return transfer(method, query, { ...options, progress, signal: this.ending.signal }).finally(() => bar.remove());
  }

  restore(item) {
    this.editor.show(bytesOf(item), item.content_type, false);
    return this.save();
  }
}

/** Writes a value if the key is still at `revision`. A transaction takes the longer values that etcd's API stores. */
async function putIfUnchanged(key, { revision, lease }, bytes, type) {
  try {
    return await write('PUT', '/v1/kv', { key, if_revision: revision, lease }, { body: bytes, type });
  } catch (problem) {
    if (problem.code !== 'value_too_large') throw problem;
  }
  const named = Object.fromEntries([parameter('key', key)]);
  const result = await transact({
    compare: [{ ...named, target: 'mod_revision', op: '==', value: revision }],
    success: [{ put: { ...named, base64: print('base64', bytes), content_type: type, lease } }],
  });
  if (!result.succeeded) throw new Problem(412, { code: 'precondition_failed' });
  return result;
}

/** The error to show for a failed write of this key. */
function failure(problem, done) {
  const conflict = problem.code === 'precondition_failed' && { message: 'another client changed this key' };
  return new Error(describeFailure(conflict || problem, done));
}

customElements.define('key-page', KeyPage);
