// Keys as text. Those that came through etcd's API may be any bytes, and the API has them in base64. In a string, a
// byte that is not UTF-8 is a lone surrogate: U+DC80 to U+DCFF, as in Python.

import { make, textField } from './elements.js';
import { visible } from './values.js';

const CHARACTER = /[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}|[\x80-\xff]/g;
const KEY_SUFFIX = '?key';
const STRAY_SPACES = / {2,}|(?<=^|\/) | (?=\/|$)/g;
const utf8 = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });

/** Parses a response of the API. Its keys become strings, whatever their bytes. */
export function parsed(json) {
  return JSON.parse(json, (_, value) => {
    for (const name of ['key', 'prefix', 'name', 'start', 'end']) {
      if (typeof value?.[`${name}_base64`] === 'string') value[name] = fromBase64(value[`${name}_base64`]);
    }
    for (const name of ['keys', 'prefixes'])
      value?.[`${name}_base64`]?.forEach((encoded) => value[name].push(fromBase64(encoded)));
    return value;
  });
}

/** Returns the query parameter for a key or prefix, in base64 if it is not UTF-8. */
export const parameter = (name, text) => (`${text}`.isWellFormed() ? [name, text] : [`${name}_base64`, toBase64(text)]);

/** The address of a folder's page. A leading = marks base64, and can't begin an encoded name, where it is %3D. */
export function folderAddress(prefix) {
  return `#/keys/${prefix.isWellFormed() ? encodeURIComponent(prefix) : `=${encodeURIComponent(toBase64(prefix))}`}`;
}

/** The address of a key's page. A key that ends with a slash needs a suffix to tell it from the folder. */
export const addressOf = (key) => folderAddress(key) + (key.endsWith('/') ? KEY_SUFFIX : '');

/** Returns the `name` in the part of an address after `#/keys/`, and whether it is a `folder`. */
export function parseAddress(rest) {
  const isKey = rest.endsWith(KEY_SUFFIX);
  const encoded = isKey ? rest.slice(0, -KEY_SUFFIX.length) : rest;
  let name = encoded;
  try {
    name = encoded.startsWith('=') ? fromBase64(decodeURIComponent(encoded.slice(1))) : decodeURIComponent(encoded);
  } catch {
    // The user typed a key with a % or a leading =, and means it literally.
  }
  return { name, folder: name === '' || (name.endsWith('/') && !isKey) };
}

/** Formats a key for display. Spaces that are easy to miss become ␣, and other invisible characters are escaped. */
export function visibleKey(key) {
  return visible(key)
    .replace(/[^\S ]|␣/g, (character) => `\\u{${character.codePointAt(0).toString(16)}}`)
    .replace(STRAY_SPACES, (spaces) => '␣'.repeat(spaces.length));
}

/** Returns a dialog's field for a key's name, and a warning that appears if it has characters that are easy to miss. */
export function nameField(value) {
  const warning = make('p', { class: 'note tight', role: 'status' });
  const oninput = ({ target: { value: name } }) =>
    (warning.textContent =
      visibleKey(name) === name ? '' : `This name has stray spaces or invisible characters: ${visibleKey(name)}`);
  return [textField({ value, size: 40, required: true, autofocus: true, oninput }), warning];
}

function fromBase64(encoded) {
  return atob(encoded).replace(CHARACTER, (sequence) => {
    const bytes = Uint8Array.from(sequence, (byte) => byte.charCodeAt(0));
    try {
      return utf8.decode(bytes);
    } catch {
      return String.fromCharCode(...Array.from(bytes, (byte) => 0xdc00 + byte));
    }
  });
}

export function toBase64(text) {
  const bytes = Array.from(text, (character) => {
    const code = character.codePointAt(0);
    return code >= 0xdc80 && code <= 0xdcff ? [code - 0xdc00] : [...new TextEncoder().encode(character)];
  });
  return btoa(String.fromCharCode(...bytes.flat()));
}
