// Values as files: uploads, downloads and images.

import { make } from './elements.js';
import { print } from './values.js';

const IMAGES = [
  [/^\x89PNG\r\n/, 'image/png'],
  [/^\xff\xd8\xff/, 'image/jpeg'],
  [/^GIF8[79]a/, 'image/gif'],
  [/^RIFF[^]{4}WEBP/, 'image/webp'],
  [/^[^]{4}ftypavif/, 'image/avif'],
  [/^\0\0\x01\0[^\0]\0/, 'image/x-icon'],
  [/^(?:\xef\xbb\xbf)?\s*(?:<[?!][^>]*>\s*)*<svg[\s>]/, 'image/svg+xml'],
];
const SNIFFED_BYTES = 1024;
const DOWNLOAD_MS = 60_000; // The browser has read the data by then.

/** Returns a URL for an <img> if the bytes are an image, and otherwise null. The stored content type is not trusted.
 *
 * An <img> runs none of an SVG's scripts and loads nothing. The URL is data: rather than blob:, because a blob opened
 * in its own tab would have the console's origin. */
export function imageUrl(bytes) {
  const head = String.fromCharCode(...bytes.subarray(0, SNIFFED_BYTES));
  const type = IMAGES.find(([magic]) => magic.test(head))?.[1];
  return type ? `data:${type};base64,${print('base64', bytes)}` : null;
}

/** Saves bytes or a Blob as a file. Its type is always opaque, so that the browser never renders it. */
export function download(name, data) {
  const href = URL.createObjectURL(new Blob([data], { type: 'application/octet-stream' }));
  make('a', { href, download: name.toWellFormed() }).click();
  setTimeout(() => URL.revokeObjectURL(href), DOWNLOAD_MS);
}

/** Asks for a file. Resolves to null if the user cancels. */
export function chooseFile() {
  return new Promise((resolve) => {
    const done = () => resolve(input.files[0] ?? null);
    const input = make('input', { type: 'file', onchange: done, oncancel: done });
    input.click();
  });
}
