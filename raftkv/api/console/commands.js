// Commands to copy into a shell.

import { ROOT, urlOf } from './api.js';
import { ask } from './dialogs.js';
import { button, make, quiet } from './elements.js';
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

/** The sentence that a command needs if the cluster requires a token. */
export const tokenAdvice = () => (session.authenticated ? 'Set RAFTKV_TOKEN to a token that has access. ' : '');

/** Shows a command with a button that copies it. */
export function command(title, text) {
  const code = make('code', {}, text);
  const copy = copyButton(text, () => getSelection().selectAllChildren(code));
  return make('div', { class: 'command', role: 'group', 'aria-label': title }, make('h3', {}, title), code, copy);
}

/** Browsers offer the clipboard only on HTTPS and localhost. Elsewhere, this copies what `select` selects. */
export const copyButton = (text, select) =>
  button('Copy', async ({ target }) => {
    select();
    const [result] = await Promise.allSettled([navigator.clipboard?.writeText(text) ?? Promise.reject()]);
    target.textContent = result.status === 'fulfilled' || document.execCommand('copy') ? 'Copied' : 'Selected';
  });

/** Offers the requests for a key. The key is in the query, because curl would resolve `..` in a path. */
export function showCurl(key, { revision, type, lease }, writable) {
  const curl = session.authenticated ? 'curl -H "Authorization: Bearer $RAFTKV_TOKEN"' : 'curl';
  const url = (query) => quoted(urlOf('/v1/kv', { key, ...query }));
  const put = `-H ${quoted(`Content-Type: ${type}`)} -T value ${url({ if_revision: revision, lease })}`;
  const content = [
    command('Read it', `${curl} ${url()}`),
    writable && command('Update the key from the file “value”, if the key is unchanged', `${curl} ${put}`),
    quiet(
      tokenAdvice(),
      location.protocol === 'https:' && 'For a private CA, add --cacert FILE. ',
      make('a', { href: '#/reference' }, 'The API reference'),
      ' lists the other options.',
    ),
  ];
  return ask('curl commands for this key', { content });
}
