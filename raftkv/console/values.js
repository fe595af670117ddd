// A value is bytes. An editor shows text. These functions lead from one to the other and back without a loss.

export const FORMATS = { text: 'Text', hex: 'Hex', base64: 'Base64' };
const HEX_A_LINE = 16;
const CONTROL = /[\0-\x08\x0b\x0c\x0e-\x1f\x7f]/;
// Characters that would hide or reorder what stands beside them.
const UNSEEN = /[^\P{Cc}\t]|[\p{Cf}\p{Cs}\p{Zl}\p{Zp}]/gu;

const encoder = new TextEncoder();
const decoder = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });

/** Returns the bytes of an item. A large value is not in its item, so a description stands in for it. */
export function bytesOf(item) {
  if (item.sha256) return encoder.encode(`Large value with SHA-256 ${item.sha256}`);
  return item.base64 == null ? encoder.encode(item.value ?? '') : parse('base64', item.base64);
}

/** The value as text, or null if a text field would change it. Such a field knows only one kind of line end. */
export function textOf(bytes) {
  let text;
  try {
    text = decoder.decode(bytes);
  } catch {
    return null;
  }
  const mixed = text.includes('\r') && /\r(?!\n)|(?<!\r)\n/.test(text);
  return CONTROL.test(text) || mixed ? null : text;
}

/** The bytes as a text field shows them. */
export function print(format, bytes) {
  if (format === 'text') return textOf(bytes);
  if (format === 'hex') return hex(bytes);
  let binary = '';
  for (const byte of bytes) binary += String.fromCharCode(byte);
  return btoa(binary);
}

/** The bytes that a text field means. Throws an Error that says what is wrong. `crlf`: lines end with \r\n. */
export function parse(format, text, crlf = false) {
  if (format === 'text') return encoder.encode(crlf ? text.replaceAll('\n', '\r\n') : text);
  const tight = text.replace(/\s/g, '');
  if (format === 'hex') {
    const wrong = /[^0-9a-f]/i.exec(tight);
    if (wrong) throw new Error(`Hex has only 0-9 and a-f, not “${wrong[0]}”.`);
    if (tight.length % 2) throw new Error('Each byte needs two digits: one is missing.');
    return Uint8Array.from(tight.match(/../g) ?? [], (pair) => parseInt(pair, 16));
  }
  try {
    return Uint8Array.from(atob(tight), (character) => character.charCodeAt(0));
  } catch {
    throw new Error('This is not Base64.');
  }
}

function hex(bytes) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += HEX_A_LINE) {
    const line = Array.from(bytes.subarray(at, at + HEX_A_LINE), (byte) => byte.toString(16).padStart(2, '0'));
    lines.push(line.join(' '));
  }
  return lines.join('\n');
}

export function same(one, other) {
  return one.length === other.length && one.every((byte, at) => byte === other[at]);
}

/** A key or value for people to read: what can't be seen is written out. */
export function visible(text) {
  return text.replace(UNSEEN, (character) => `\\u{${character.codePointAt(0).toString(16)}}`);
}

// --- JSON ---------------------------------------------------------------------------------------------------

export const isJsonType = (type) => /^[^;]*[/+]json\b/i.test(type);

/** What is wrong with the text as JSON; '' if nothing is. */
export function jsonProblem(text) {
  try {
    JSON.parse(text);
    return '';
  } catch (error) {
    return error.message;
  }
}

/** Indents JSON. Works on its tokens, because parsing would change large numbers. */
export function indent(json) {
  const tokens = json.match(/"(?:[^"\\]|\\.)*"|[{}[\],:]|[^\s{}[\],:"]+/g) ?? [];
  let depth = 0;
  const line = () => `\n${'  '.repeat(depth)}`;
  const laid = tokens.map((token, at) => {
    if ('{['.includes(token)) {
      depth += 1;
      return '}]'.includes(tokens[at + 1]) ? token : token + line();
    }
    if ('}]'.includes(token)) {
      depth -= 1;
      return '{['.includes(tokens[at - 1]) ? token : line() + token;
    }
    return token === ',' ? token + line() : token === ':' ? ': ' : token;
  });
  return `${laid.join('')}\n`;
}
