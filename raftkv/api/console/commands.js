// Commands to copy into a shell.

import { ROOT, urlOf } from './api.js';
import { choose } from './dialogs.js';
import { make } from './elements.js';
import { toBase64 } from './names.js';
import { pulse } from './pulse.js';
import { session } from './session.js';

/** Quotes a word for bash or zsh, which expands a leading =. Bytes that wouldn't survive the clipboard are escaped. */
export function quoted(word) {
  const escape = (byte) => `\\x${byte.charCodeAt(0).toString(16).padStart(2, '0')}`;
  if (/[\p{Cc}\p{Cs}]/u.test(word)) return `$'${atob(toBase64(word)).replace(/[^\w/.-]/g, escape)}'`;
  return /^[\w/-][\w/:.,=+@%-]*$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;
}

/** Returns a `raftkv` command that connects to the cluster being viewed. `name` is, for example, "kv cp". */
export function commandLine(name, ...words) {
  // An endpoint can't have a sub-path, so a console behind such a proxy uses the advertised URLs.
  const advertised = (pulse.status?.peers ?? []).map((member) => member.client_url).filter(Boolean);
  const endpoints = ROOT === location.origin || !advertised.length ? ROOT : advertised.join(',');
  return `raftkv ${name} ${['--endpoints', endpoints, ...words].filter(Boolean).map(quoted).join(' ')}`;
}

/** Shows a command with a button that copies it. */
export function command(title, text) {
  const code = make('code', {}, text);
  const copy = async ({ target }) => {
    getSelection().selectAllChildren(code);
    // Browsers offer the clipboard only on HTTPS and localhost.
    const copied = await navigator.clipboard?.writeText(text).then(
      () => true,
      () => false,
    );
    target.textContent = copied || document.execCommand('copy') ? 'Copied' : 'Selected';
  };
  const button = make('button', { type: 'button', onclick: copy }, 'Copy');
  return make('div', { class: 'command', role: 'group', 'aria-label': title }, make('h3', {}, title), code, button);
}

/** Offers the requests for a key. The key is in the query, because curl would resolve `..` in a path. */
export function showCurl(key, { revision, type, lease }, writable) {
  const curl = session.authenticated ? 'curl -H "Authorization: Bearer $RAFTKV_TOKEN"' : 'curl';
  const url = (query) => quoted(urlOf('/v1/kv', { key, ...query }));
  const put = `-X PUT -H ${quoted(`Content-Type: ${type}`)} --data-binary @value ${url({ if_revision: revision, lease })}`;
  const content = make(
    'div',
    { class: 'fields' },
    command('Read it', `${curl} ${url()}`),
    writable && command('Update the key from the file “value”, if the key is unchanged', `${curl} ${put}`),
    make(
      'p',
      { class: 'quiet' },
      session.authenticated && 'Set RAFTKV_TOKEN to your token. ',
      location.protocol === 'https:' && 'For a private CA, add --cacert FILE. ',
      make('a', { href: '#/reference', onclick: ({ target }) => target.closest('dialog').close() }, 'The API reference'),
      ' lists the other options.',
    ),
  );
  return choose('curl commands for this key', content, [], 'Done');
}
