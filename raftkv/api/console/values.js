// Lossless conversions between the bytes of a value and the text in the editor.

export const FORMATS = { text: 'Text', hex: 'Hex', base64: 'Base64' };
const HEX_BYTES_PER_LINE = 16;
const CONTROL = /[\0-\x08\x0b\x0c\x0e-\x1f\x7f]/;
// Characters that are invisible, or that reorder the text around them.
const INVISIBLE = /[^\P{Cc}\t]|[\p{Cf}\p{Cs}\p{Zl}\p{Zp}]/gu;

const encoder = new TextEncoder();
const decoder = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });

/** Returns the bytes of an item. A large value is not in its item, so a description stands in for it. */
export function bytesOf(item) {
  if (item.sha256) return encoder.encode(`Large value with SHA-256 ${item.sha256}`);
  return item.base64 == null ? encoder.encode(item.value ?? '') : parse('base64', item.base64);
}

/** Returns the value as text, or null if a text field would change it, as it does with mixed line endings. */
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

/** Formats bytes for a text field. */
export function print(format, bytes) {
  if (format === 'text') return textOf(bytes);
  if (format === 'hex') return hex(bytes);
  let binary = '';
  for (const byte of bytes) binary += String.fromCharCode(byte);
  return btoa(binary);
}

/** Parses the text of a field, or throws an Error with the reason. `crlf` means that lines end with \r\n. */
export function parse(format, text, crlf = false) {
  if (format === 'text') return encoder.encode(crlf ? text.replaceAll('\n', '\r\n') : text);
  const compact = text.replace(/\s/g, '');
  if (format === 'hex') {
    const invalid = /[^0-9a-f]/i.exec(compact);
    if (invalid) throw new Error(`Hex allows only 0-9 and a-f, not “${invalid[0]}”.`);
    if (compact.length % 2) throw new Error('Each byte needs two digits: one is missing.');
    return Uint8Array.from(compact.match(/../g) ?? [], (pair) => parseInt(pair, 16));
  }
  try {
    return Uint8Array.from(atob(compact), (character) => character.charCodeAt(0));
  } catch {
    throw new Error('This is not valid Base64.');
  }
}

function hex(bytes) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += HEX_BYTES_PER_LINE) {
    const line = Array.from(bytes.subarray(at, at + HEX_BYTES_PER_LINE), (byte) => byte.toString(16).padStart(2, '0'));
    lines.push(line.join(' '));
  }
  return lines.join('\n');
}

export function same(one, other) {
  return one.length === other.length && one.every((byte, at) => byte === other[at]);
}

/** Escapes invisible characters for display. */
export function visible(text) {
  return text.replace(INVISIBLE, (character) => `\\u{${character.codePointAt(0).toString(16)}}`);
}

// --- JSON ---------------------------------------------------------------------------------------------------

export const isJsonType = (type) => /^[^;]*[/+]json\b/i.test(type);

/** Returns the syntax error in JSON text, or ''. */
export function jsonProblem(text) {
  try {
    JSON.parse(text);
    return '';
  } catch (error) {
    return error.message;
  }
}

/** Says why a value can't be saved, or returns ''. */
export function problemOf({ bytes, type }) {
  if (/[^ -~]/.test(type)) return 'The content type must be printable ASCII.';
  if (!isJsonType(type)) return '';
  const text = textOf(bytes);
  const error = text === null ? 'these bytes are not text' : jsonProblem(text);
  return error && `Not valid JSON: ${error}`;
}

/** Indents JSON. Works on its tokens, because parsing would change large numbers. */
export function indent(json) {
  const tokens = json.match(/"(?:[^"\\]|\\.)*"|[{}[\],:]|[^\s{}[\],:"]+/g) ?? [];
  let depth = 0;
  const line = () => `\n${'  '.repeat(depth)}`;
  const parts = tokens.map((token, at) => {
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
  return `${parts.join('')}\n`;
}
