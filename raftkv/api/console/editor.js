// Edits a value as text, hex or Base64, with highlighting and a preview of images.
//
// A text area can't color its text. So its text is transparent, and a highlighted copy lies exactly behind it.

import { contentOf } from './drafts.js';
import { Part, button, make, options } from './elements.js';
import { imageUrl } from './files.js';
import { inspect, languageOf, problemOffset } from './syntax.js';
import { FORMATS, indent, print, problemOf, textOf } from './values.js';

const TYPES = ['application/json', 'text/plain', 'application/yaml', 'application/octet-stream'];

/** Set `key` and `readOnly` before adding it to the page. Sends the event `edit` after each change by the user. */
class ValueEditor extends Part {
  begin() {
    const edited = () => this.edited();
    const plain = { spellcheck: 'false', autocomplete: 'off', autocapitalize: 'off', readonly: this.readOnly };
    const retyped = () => {
      this.detected = '';
      edited();
    };
    this.area = make('textarea', { 'aria-label': 'Value', ...plain, oninput: edited });
    this.format = make('select', { onchange: () => this.convert() }, options(FORMATS));
    // A text area turns every line ending into LF, so this field alone decides which ones are saved.
    this.lineEnding = make('select', { disabled: this.readOnly, onchange: edited }, options(['LF', 'CRLF']));
    this.typeField = make('input', { list: 'types', size: 28, ...plain, oninput: retyped });
    this.indentButton = button('Indent', () => this.indent());
    this.verdict = make('span', { class: 'verdict', role: 'status' });
    this.highlighted = make('pre', { 'aria-hidden': 'true' });
    const measure = () => this.measure();
    this.image = make('img', { alt: 'Preview of the value', onload: measure, onerror: measure });
    this.caption = make('figcaption', { class: 'quiet' });
    this.preview = make('figure', { hidden: true }, make('div', {}, this.image), this.caption);
    const fields = { 'Show as': this.format, Type: this.typeField, 'Line endings': this.lineEnding };
    const labels = Object.entries(fields).map(([name, field]) => make('label', {}, name, field));
    this.replaceChildren(
      make('div', { class: 'tools' }, labels, make('datalist', { id: 'types' }, options(TYPES)), this.indentButton),
      make('div', { class: 'panes' }, this.preview, make('div', { class: 'code' }, this.highlighted, this.area)),
      this.verdict,
    );
  }

  /** Shows a value, as text if that loses nothing. */
  show({ bytes, type }) {
    const text = textOf(bytes);
    this.detected = languageOf('', '', text ?? ''); // It stays in force while an edit breaks the syntax.
    this.print(text === null ? 'hex' : 'text', bytes, type);
  }

  print(format, bytes, type) {
    const text = print(format, bytes);
    this.draft = { format, text, type, crlf: text.includes('\r\n') };
  }

  /** The contents of the fields, valid or not. */
  get draft() {
    const crlf = this.lineEnding.value === 'CRLF';
    return { format: this.shownAs, text: this.area.value, type: this.typeField.value, crlf };
  }

  set draft({ format, text, type, crlf }) {
    this.shownAs = this.format.value = format;
    this.area.value = text;
    this.typeField.value = type;
    this.lineEnding.value = crlf ? 'CRLF' : 'LF';
    this.check();
  }

  edited() {
    this.check();
    this.dispatchEvent(new Event('edit'));
  }

  /** Sets the `problem` that prevents saving, and the `warning` that doesn't. */
  check() {
    const content = contentOf(this.draft);
    const problem = (this.problem = content.error ?? problemOf(content));
    const text = this.area.value;
    this.area.wrap = this.shownAs === 'hex' ? 'off' : 'soft';
    this.lineEnding.parentNode.hidden = this.shownAs !== 'text';
    const isText = this.shownAs === 'text' && text !== '';
    const language = isText ? languageOf(this.key, content.type, text) || this.detected : '';
    const syntax = inspect(language, text);
    this.warning = syntax.problem ? syntax.verdict : '';
    const verdict = problem || syntax.verdict;
    const goToError = () => this.moveCaret(problemOffset(language, text));
    this.verdict.replaceChildren(
      syntax.problem ? button(verdict, goToError, { class: 'link', title: 'Go to the error' }) : verdict,
    );
    this.verdict.classList.toggle('bad', Boolean(problem || this.warning));
    this.highlighted.replaceChildren(syntax.nodes ?? '');
    this.indentButton.hidden = language !== 'json' || syntax.problem || this.area.readOnly;
    if (!problem) this.showImage(imageUrl(content.bytes));
  }

  /** A browser scrolls to the caret only when the field gains the focus. */
  moveCaret(offset) {
    this.area.blur();
    this.area.setSelectionRange(offset, offset);
    this.area.focus();
  }

  showImage(url) {
    this.preview.hidden = url === null;
    if (url !== null && url !== this.image.src) this.image.src = url;
  }

  measure() {
    const { naturalWidth: width, naturalHeight: height } = this.image;
    this.caption.textContent = width ? `${width} × ${height} pixels` : "This image can't be displayed.";
  }

  convert() {
    const { bytes, error } = contentOf(this.draft);
    if (error || (this.format.value === 'text' && textOf(bytes) === null)) {
      this.format.value = this.shownAs;
      this.verdict.textContent = error ?? 'This value can’t be edited as text without altering its bytes.';
      return;
    }
    this.print(this.format.value, bytes, this.typeField.value);
    this.dispatchEvent(new Event('edit'));
  }

  indent() {
    this.area.value = indent(this.area.value);
    this.edited();
  }
}

customElements.define('value-editor', ValueEditor);
