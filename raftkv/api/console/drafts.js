// The state of the editor, from which the page of a key derives every note and button.
//
// A version is {bytes, type, revision}, with the revision 0 if the key doesn't exist. A draft is the contents of the
// editor's fields, valid or not. It exists only while it differs from both `base` and `stored`.

import { parse, same } from './values.js';

export const ABSENT = { bytes: new Uint8Array(), type: 'text/plain', revision: 0, version: 0 };

/** Each draft with its base, by key. They are kept while other keys are open. */
export const drafts = new Map();

export class Versions {
  stored = null; // the newest version, once the key has loaded
  seen = 0; // the revision at which that was the newest
  changedAt = null; // when it replaced another one, unless this page wrote it

  constructor(key) {
    this.key = key;
    this.base = drafts.get(key)?.base ?? ABSENT; // the version that the editor began with
  }

  get draft() {
    return drafts.get(this.key)?.draft ?? null;
  }

  /** Whether saving the draft would overwrite a change that the user has not seen. */
  get conflicts() {
    return Boolean(this.draft && this.stored) && !isUnchanged(this.base, this.stored);
  }

  /** Takes the version that the key had at a revision. The response to a write may arrive after later changes. */
  receive(version, revision, isOwn = false) {
    if (revision < this.seen) return;
    if (isOwn) this.changedAt = null;
    else if (this.stored && this.stored.revision !== version.revision) this.changedAt = new Date();
    Object.assign(this, { stored: version, seen: revision });
    this.edit(this.draft);
  }

  edit(draft) {
    const differs = (version) => !version || !equal(contentOf(draft), version);
    if (draft && differs(this.base) && differs(this.stored)) drafts.set(this.key, { base: this.base, draft });
    else if (this.stored && !isUnchanged(this.base, this.stored)) this.discard();
    else drafts.delete(this.key);
  }

  /** Begins again with the stored version. `base` is then a new object, which tells the page to show it. */
  discard() {
    drafts.delete(this.key);
    this.base = { ...(this.stored ?? this.base) };
  }
}

/** Returns the `bytes` and `type` of a draft. If its text is invalid in its format, it has an `error` too. */
export function contentOf({ format, text, type: typed, crlf }) {
  const type = typed.trim() || 'application/octet-stream';
  try {
    return { bytes: parse(format, text, crlf), type };
  } catch ({ message }) {
    return { bytes: parse('text', text), type, error: message };
  }
}

export const equal = (one, other) => !one.error && one.type === other.type && same(one.bytes, other.bytes);

const isUnchanged = (one, other) => !one.revision === !other.revision && equal(one, other);

/** Makes the drafts follow a folder that was renamed. None replaces another. */
export function moveDrafts(from, to) {
  for (const [key, entry] of [...drafts]) {
    const moved = to + key.slice(from.length);
    if (key.startsWith(from) && !drafts.has(moved)) drafts.set(moved, entry).delete(key);
  }
}
