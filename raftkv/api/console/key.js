// The page of one key: its value and history. Saving never overwrites another client's change unasked.

import { Problem, describeFailure, follow, read, readKeys, readLimits, transact, transfer, write } from './api.js';
import { showCurl } from './commands.js';
import { copyButtons, isClaim, undoDeletionButton } from './copy.js';
import { ask } from './dialogs.js';
import { sideBySide, differenceOf } from './difference.js';
import { ABSENT, Versions, contentOf, drafts, equal } from './drafts.js';
import { Part, button, make, menu, options, quiet, update } from './elements.js';
import { chooseFile, download, imageUrl } from './files.js';
import { pathHeading } from './folder.js';
import { folderAddress, parameter, visibleKey } from './names.js';
import { pulse } from './pulse.js';
import { may } from './session.js';
import { inspect, languageOf } from './syntax.js';
import { counted, moment, seconds, bytes as size } from './units.js';
import { bytesOf, print, problemOf, textOf } from './values.js';
import './changes.js';
import './editor.js';

const CONFLICTS = ['precondition_failed', 'key_not_found', 'lease_not_found'];
const TTL_UNITS = { s: 'seconds', m: 'minutes', h: 'hours', d: 'days' };

const valueOf = (item) => ({
  bytes: bytesOf(item),
  type: item.content_type,
  revision: item.mod_revision,
  version: item.version,
  lease: item.lease,
  large: item.sha256 && { size: item.size, sha256: item.sha256 },
});

addEventListener(
  'beforeunload',
  (event) => (drafts.size || document.querySelector('progress')) && event.preventDefault(),
);

/** Set `key` before adding it to the page. */
class KeyPage extends Part {
  report = null; // the result of the user's last action, while that is true

  begin(signal) {
    const { key } = this;
    this.expiry = make('span', { class: 'tight' });
    this.facts = make('p', { class: 'facts' });
    this.note = make('p', { class: 'note', role: 'status' });
    this.replaceChildren(...pathHeading(key), this.facts, this.note);
    if (!may('read', key)) {
      this.note.append('This token may not read this key.');
      return;
    }
    this.facts.append(make('span', { class: 'loading' }, 'Loading…'));
    const writable = may('write', key);
    const versions = (this.versions = new Versions(key));
    this.editor = Object.assign(make('value-editor', { onedit: () => this.edited() }), { key, readOnly: !writable });
    const asking = (question) => () => ask(visibleKey(key), question.call(this));
    this.saveButton = button('Save…', asking(this.askToSave), { class: 'main' });
    this.undoButton = button('Undo changes', () => this.discard());
    const remove = button('Delete…', asking(this.askToDelete), { class: 'danger' });
    const ttl = button('Set TTL…', asking(this.askForTtl));
    const upload = button('Upload…', () => ask(visibleKey(key), () => this.askToUpload()));
    const get = button('Download', () => this.download().catch((problem) => this.say(problem.message, 'bad')));
    const curl = button('Copy as curl…', () => showCurl(key, versions.stored, writable));
    const [duplicate, rename] = copyButtons({ key });
    this.needKey = [remove, ttl, get, duplicate, rename].filter(Boolean);
    this.needNoDraft = [ttl, duplicate, rename].filter(Boolean);
    const onrestore = ({ detail }) => versions.stored && ask(visibleKey(key), this.askToReplace(valueOf(detail)));
    this.changes = Object.assign(make('change-list', { onrestore }), { restores: writable });
    this.digest = make('code', { class: 'digest' });
    this.transfers = make('div');
    const buttons = writable
      ? [this.saveButton, this.undoButton, rename, menu('More', [duplicate, ttl, upload, get, curl], signal), remove]
      : [get, duplicate, curl];
    this.buttons = make('div', { class: 'buttons' }, buttons);
    const parts = [this.digest, this.editor, this.transfers, this.buttons];
    this.form = make('div', { class: 'form', hidden: true }, parts, make('h3', {}, 'History'), this.changes);
    const freshness = make('p', { class: 'freshness failed', role: 'status' });
    this.append(freshness, this.form);
    this.render();
    if (versions.draft) this.editor.draft = versions.draft;
    pulse.addEventListener('poll', () => this.showExpiry(), { signal });
    follow({ key, previous: true }, signal, {
      load: () => this.load(),
      onChange: (message) => this.changed(message),
      note: freshness,
    });
  }

  /** Lets the user type the value of a new key, even before it has loaded. */
  startTyping() {
    if (!this.form) return;
    this.form.hidden = false;
    this.editor.area.focus();
  }

  /** Loads the history first, so that the value is never older than the changes that follow. */
  async load() {
    const revision = await this.changes.load({ key: this.key });
    const version = await this.current();
    this.versions.seen = 0; // This may be another cluster, with lower revisions.
    this.receive(version, Math.max(revision, version.revision));
    this.form.hidden = false;
    if (!version.revision) this.findFolder();
    return revision;
  }

  async current() {
    try {
      return valueOf(await read('/v1/kv', { key: this.key, format: 'json' }));
    } catch (problem) {
      if (problem.code !== 'key_not_found') throw problem;
      return ABSENT;
    }
  }

  async findFolder() {
    this.hasFolder = (await readKeys({ prefix: `${this.key}/`, limit: 1 }, this.ending.signal)).keys.length > 0;
    this.render();
  }

  changed({ revision, changes }) {
    this.changes.add(revision, changes);
    const change = changes.at(-1);
    this.receive(change.type === 'put' ? valueOf(change) : ABSENT, revision);
  }

  receive(version, revision, isOwn) {
    const before = this.versions.stored;
    this.versions.receive(version, revision, isOwn);
    if (before?.revision !== this.versions.stored.revision) this.report = null;
    this.render();
    this.showExpiry();
  }

  edited() {
    this.versions.edit(this.editor.draft);
    if (!this.report?.querySelector('button')) this.report = null; // A deletion can still be undone.
    this.render();
  }

  discard() {
    this.versions.discard();
    this.report = this.versions.changedAt = null;
    this.render();
  }

  say(text, kind = '', ...more) {
    this.report = text ? make('span', { class: kind }, text, more) : null;
    this.render();
  }

  /** Derives the page from `versions` and `report`. Nothing else changes its notes and buttons. */
  render() {
    const { stored, base, draft } = this.versions;
    if (this.shown !== base) this.editor.show((this.shown = base));
    const exists = stored?.revision > 0;
    this.saveButton.disabled = this.editor.problem !== '' || (exists && !draft);
    this.undoButton.hidden = !draft;
    this.editor.hidden = this.saveButton.hidden = Boolean(stored?.large) && !draft;
    this.buttons.hidden = !stored;
    for (const each of this.needKey) each.hidden = !exists;
    for (const each of this.needNoDraft) each.disabled = Boolean(draft);
    update(this.note, [this.report, this.status()].filter(Boolean));
    if (!stored) return;
    this.digest.textContent = stored.large ? textOf(stored.bytes) : '';
    const length = size(stored.large?.size ?? stored.bytes.length);
    const facts = [`revision ${stored.revision}`, `written ${counted(stored.version, 'time')}`, length];
    this.facts.replaceChildren(exists ? facts.join(' · ') : '', this.expiry);
  }

  status() {
    const { stored, draft, conflicts, changedAt } = this.versions;
    const compare = () => button('Compare…', () => ask(visibleKey(this.key), this.askToCompare()));
    if (conflicts) return make('span', { class: 'bad' }, `${this.lastChange()}.`, compare());
    if (draft) return make('span', {}, 'Your changes are not saved yet.');
    if (stored?.revision) return changedAt && make('span', {}, `Changed at ${moment(changedAt)}.`);
    if (!stored || this.report) return null;
    const text = changedAt ? this.lastChange() : 'This key does not exist yet';
    const link = make('a', { href: folderAddress(`${this.key}/`) }, `Open the folder ${visibleKey(`${this.key}/`)}`);
    return make('span', {}, `${text}. `, this.hasFolder && link);
  }

  /** Says how the stored version came to differ from the one that the user knows. */
  lastChange() {
    const { stored, base } = this.versions;
    if (stored.revision) return base.revision ? 'Another client changed this key' : 'This key already exists';
    return this.changes.latest?.cause === 'expired' ? 'This key has expired' : 'This key has been deleted';
  }

  async showExpiry() {
    const id = this.versions.stored?.lease;
    const lease = id && (await read(`/v1/leases/${id}`, {}, this.ending.signal).catch(() => null));
    if (id !== this.versions.stored?.lease) return;
    const text = lease ? `expires in ${seconds(lease.expires_in_ms / 1000)}` : 'expires';
    this.expiry.textContent = id ? ` · ${text} with lease ${id}` : '';
  }

  // Each of these questions writes only over the version that was stored when it was asked.

  askToSave() {
    if (this.versions.conflicts) return this.askToCompare();
    const { stored } = this.versions;
    const value = contentOf(this.editor.draft);
    const content = describeChange(stored, value, this.editor.warning);
    const send = () => this.put(value, stored, true);
    return { title: this.titleOfSave(), content, buttons: [['save', 'Save', 'main']], send };
  }

  /** Both answers lose one of the values, so neither is the default. */
  askToCompare() {
    const { stored, draft } = this.versions;
    const { problem } = this.editor;
    const yours = { ...contentOf(draft), title: 'Yours' };
    const theirs = { ...stored, title: stored.revision ? `Theirs, revision ${stored.revision}` : 'Theirs: no key' };
    const remark = problem && make('p', { class: 'bad' }, `Yours can’t be saved. ${problem}`);
    const save = problem ? [] : [['yours', 'Save yours instead', 'danger']];
    return {
      title: this.lastChange(),
      content: [remark || null, describeType(stored, yours), sideBySide(theirs, yours)],
      buttons: [['theirs', 'Take theirs', 'danger'], ...save],
      send: (choice) => (choice === 'theirs' ? this.discard() : this.put(yours, stored, true)),
    };
  }

  /** Offers to save a value from the history or from a file. The draft ends only once that is saved. */
  askToReplace(value) {
    const { stored } = this.versions;
    const text = textOf(value.bytes) ?? '';
    const { problem, verdict } = inspect(text && languageOf(this.key, value.type, text), text);
    return this.replacing('Save', describeChange(stored, value, problem && verdict), () => this.put(value, stored));
  }

  replacing(label, content, send) {
    const { draft } = this.versions;
    const warning = draft && make('p', { class: 'bad' }, 'This discards your unsaved changes.');
    const buttons = [['save', label, draft ? 'danger' : 'main']];
    return { title: this.titleOfSave(), content: [warning, ...content], buttons, send };
  }

  titleOfSave() {
    return `${this.versions.stored.revision ? 'Save' : 'Create'} ${visibleKey(this.key)}?`;
  }

  async askToUpload() {
    const file = await chooseFile();
    if (!file) return null;
    const limits = await readLimits();
    const limit = Math.max(limits.value_bytes_max, pulse.status?.values?.enabled ? limits.large_value_bytes_max : 0);
    if (file.size > limit) throw new Error(`${file.name} is too large: the maximum value size is ${size(limit)}`);
    const type = file.type || 'application/octet-stream';
    if (file.size <= limits.value_bytes_max) {
      const value = { bytes: new Uint8Array(await file.arrayBuffer()), type };
      if (problemOf(value)) throw new Error(problemOf(value));
      return this.askToReplace(value);
    }
    const { stored } = this.versions;
    const content = make('p', {}, `${file.name} is ${size(file.size)}. Stay on this page until it is uploaded.`);
    return this.replacing('Upload', [content], () => void this.uploadLarge(file, type, stored));
  }

  askToDelete() {
    const { key } = this;
    const { revision, lease } = this.versions.stored;
    const content = [
      isClaim({ key, lease }) && make('p', { class: 'bad' }, 'This ends a claim on a lock, an election or a job.'),
      make('p', {}, 'You can restore the value from the key’s history until that is compacted.'),
    ];
    const remove = async () => {
      const deleted = (await write('DELETE', '/v1/kv', { key, if_revision: revision })).revision;
      this.receive(ABSENT, deleted, true);
      this.say('Deleted.', 'good', lease ? '' : undoDeletionButton({ key }, [deleted], this.say.bind(this)));
    };
    const send = () => remove().catch((problem) => this.failed(problem, 'deleted'));
    return { title: `Delete ${visibleKey(key)}?`, content, buttons: [['delete', 'Delete', 'danger']], send };
  }

  /** No time is suggested, because a second Enter would then have the key deleted. */
  askForTtl() {
    const amount = make('input', { type: 'number', min: 1, required: true, autofocus: true });
    const unit = make('select', { 'aria-label': 'Unit' }, options(TTL_UNITS, 'h'));
    const { lease, revision } = this.versions.stored;
    const content = [
      make('div', { class: 'tools' }, make('label', {}, 'Delete this key after', amount), unit),
      lease && quiet(`This detaches the key from lease ${lease}.`),
    ];
    const buttons = [['set', 'Set TTL', 'main'], ...(lease ? [['keep', 'Never expire']] : [])];
    const send = async (choice) => {
      const expiry = choice === 'set' ? { ttl: `${amount.valueAsNumber}${unit.value}` } : { no_ttl: true };
      await write('POST', '/v1/kv', { key: this.key, op: 'touch', ...expiry, if_revision: revision }).catch((problem) =>
        CONFLICTS.includes(problem.code) ? this.failed(problem, 'changed') : Promise.reject(problem),
      );
    };
    return { title: `TTL of ${visibleKey(this.key)}`, content, buttons, send };
  }

  /** Writes a value over the version `old`. If a draft meets a conflict, returns the question that resolves it. */
  async put({ bytes, type }, old, isDraft = false) {
    try {
      const { revision } = await putIfUnchanged(this.key, old, bytes, type);
      return this.saved({ bytes, type, revision, version: old.version + 1, lease: old.lease }, revision);
    } catch (problem) {
      await this.failed(problem, 'saved');
      if (!CONFLICTS.includes(problem.code)) return null;
    }
    const { stored, conflicts } = this.versions;
    if (stored.revision && equal(stored, { bytes, type })) return this.saved(stored, stored.revision);
    if (!isDraft || !conflicts) return null;
    this.say(''); // The note of the conflict says it.
    return this.askToCompare();
  }

  /** Streams a file to the store, with the progress on the page, so that leaving the page can cancel it. */
  async uploadLarge(file, type, { revision, lease }) {
    const query = { key: this.key, if_revision: revision, lease };
    this.form.inert = true; // Anything typed now would be discarded.
    try {
      const response = await this.transfer('PUT', query, file.size, { file, headers: { 'Content-Type': type } });
      const saved = JSON.parse(await response.text()).revision;
      await this.refresh();
      this.saved(this.versions.stored, saved);
    } catch (problem) {
      await this.failed(problem, 'saved');
    }
    this.form.inert = false;
  }

  saved(version, revision) {
    this.versions.receive(version, revision, true);
    this.versions.discard();
    this.say(`Saved as revision ${revision}.`, 'good');
  }

  async failed(problem, done) {
    const conflicts = CONFLICTS.includes(problem.code);
    if (conflicts) await this.refresh();
    this.say(describeFailure(conflicts ? { message: this.lastChange().toLowerCase() } : problem, done), 'bad');
  }

  /** Reads the key now, because the watch may lag. If that fails, the watch will deliver it. */
  async refresh() {
    const { seen } = this.versions;
    const version = await this.current().catch(() => null);
    if (version) this.receive(version, version.revision || seen);
  }

  /** Downloads the stored value, without unsaved edits. */
  async download() {
    const { bytes, large, revision } = this.versions.stored;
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
}

function describeChange(old, value, warning) {
  const src = textOf(value.bytes) === null && imageUrl(value.bytes);
  return [
    warning ? make('p', { class: 'bad' }, warning) : null,
    describeType(old, value),
    src ? make('img', { src, alt: 'The new image' }) : differenceOf(old.revision ? old.bytes : null, value.bytes),
  ];
}

const describeType = (old, { type }) =>
  old.revision > 0 && old.type !== type && make('p', {}, `Type: ${old.type} → ${type}`);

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

customElements.define('key-page', KeyPage);
