// Edits a value as text, hex or Base64, with highlighting and a preview of images.
//
// A text area can't color its text. So its text is transparent, and a highlighted copy lies exactly behind it.

import { Part, button, make } from './elements.js';
import { imageUrl } from './files.js';
import { inspect, languageOf, problemOffset } from './syntax.js';
import { FORMATS, indent, isJsonType, jsonProblem, parse, print, same, textOf } from './values.js';

// Only Chromium is known to keep the line endings of pasted text. Firefox on Linux turns CRLF into LF.
const PASTES_EXACTLY = navigator.userAgent.includes('Chrome/');
const TYPES = ['application/json', 'text/plain', 'application/yaml', 'application/octet-stream'];

/** Set `key` before showing a value. Sends the event `edit` after each change. */
class ValueEditor extends Part {
  begin() {
    const edited = () => this.edited();
    const plain = { spellcheck: 'false', autocomplete: 'off', autocapitalize: 'off' };
    const formats = Object.entries(FORMATS).map(([value, label]) => make('option', { value }, label));
    this.area = make('textarea', { 'aria-label': 'Value', ...plain, oninput: (event) => this.afterInput(event) });
    if (PASTES_EXACTLY) {
      this.area.addEventListener('beforeinput', (event) => this.beforeInput(event));
      this.area.oncopy = this.area.oncut = (event) => this.copy(event);
      this.area.onpointerdown = this.area.onkeydown = ({ button }) => {
        this.isMiddleClick = button === 1; // It pastes the selection, which has LF if it is from this field.
      };
    }
    this.format = make('select', { onchange: () => this.convert() }, formats);
    this.typeField = make('input', { list: 'types', size: 28, ...plain, oninput: edited });
    this.indentButton = make('button', { type: 'button', onclick: () => this.indent() }, 'Indent');
    this.verdict = make('span', { class: 'verdict', role: 'status' });
    this.highlighted = make('pre', { 'aria-hidden': 'true' });
    const measure = () => this.measure();
    this.image = make('img', { alt: 'Preview of the value', onload: measure, onerror: measure });
    this.caption = make('figcaption', { class: 'quiet' });
    this.preview = make('figure', { hidden: true }, make('div', {}, this.image), this.caption);
    this.replaceChildren(
      make(
        'div',
        { class: 'tools' },
        make('label', {}, 'Show as', this.format),
        make('label', {}, 'Type', this.typeField),
        make(
          'datalist',
          { id: 'types' },
          TYPES.map((value) => make('option', { value })),
        ),
        this.indentButton,
      ),
      make('div', { class: 'panes' }, this.preview, make('div', { class: 'code' }, this.highlighted, this.area)),
      this.verdict,
    );
  }

  /** Shows a value, as text if that loses nothing. */
  show(bytes, type, readOnly) {
    const text = textOf(bytes);
    this.detected = languageOf('', '', text ?? ''); // It stays in force while an edit breaks the syntax.
    this.replacedText = null; // the CRLF text over which LF text was pasted
    this.typeField.value = type;
    this.area.readOnly = this.typeField.readOnly = readOnly;
    this.print(text === null ? 'hex' : 'text', bytes);
  }

  print(format, bytes) {
    this.shownAs = this.format.value = format;
    this.crlf = format === 'text' && textOf(bytes).includes('\r\n'); // a text field drops the \r
    this.area.value = print(format, bytes);
    this.edited();
  }

  /** Copies a CRLF value with its line endings, so that pasting it back changes nothing. */
  copy(event) {
    const text = this.area.value.slice(this.area.selectionStart, this.area.selectionEnd);
    if (!this.crlf || !text.includes('\n')) return;
    event.clipboardData.setData('text/plain', text.replaceAll('\n', '\r\n'));
    event.preventDefault();
    if (event.type !== 'cut') return;
    document.execCommand('delete'); // Nothing else can be undone.
    this.area.blur(); // Otherwise, one undo would revert both the cut and what is typed next.
    this.area.focus({ preventScroll: true });
  }

  /** Only pasting over the whole of a CRLF value changes its line endings, to those of the pasted text. */
  beforeInput({ inputType, data }) {
    const { selectionStart, selectionEnd, value } = this.area;
    const replacesAll = selectionEnd - selectionStart === value.length;
    const isTypedEdit = inputType === 'insertText' && data !== value;
    if (!replacesAll || isTypedEdit || !data?.includes('\n')) return;
    if (data.includes('\r\n')) this.crlf ||= this.replacedText !== null;
    else if (this.crlf && !this.isMiddleClick) Object.assign(this, { crlf: false, replacedText: value });
  }

  afterInput({ inputType }) {
    if (inputType === 'historyUndo' && this.area.value === this.replacedText) this.crlf = true;
    this.edited();
  }

  get type() {
    return this.typeField.value.trim() || 'application/octet-stream';
  }

  /** The current value. Throws an Error if the text is invalid in its format. */
  get bytes() {
    return parse(this.shownAs, this.area.value, this.crlf);
  }

  /** Returns whether the editor has exactly these bytes and this type. */
  holds(value) {
    try {
      return this.type === value.type && same(this.bytes, value.bytes);
    } catch {
      return false;
    }
  }

  /** The contents of the fields, valid or not, for `resume`. */
  get state() {
    const { crlf, replacedText } = this;
    return { format: this.shownAs, text: this.area.value, type: this.typeField.value, crlf, replacedText };
  }

  resume({ format, text, type, crlf, replacedText }) {
    Object.assign(this, { shownAs: format, crlf, replacedText });
    this.format.value = format;
    this.area.value = text;
    this.typeField.value = type;
    this.edited();
  }

  /** Why the value can't be saved; '' if it can. */
  get problem() {
    try {
      const text = textOf(this.bytes);
      if (/[^ -~]/.test(this.type)) return 'The content type must be printable ASCII.';
      const error = isJsonType(this.type) && (text === null ? 'these bytes are not text' : jsonProblem(text));
      return error ? `Not valid JSON: ${error}` : '';
    } catch (error) {
      return error.message;
    }
  }

  edited() {
    const { problem } = this;
    const text = this.area.value;
    this.area.wrap = this.shownAs === 'hex' ? 'off' : 'soft';
    const isText = this.shownAs === 'text' && text !== '';
    const language = isText ? languageOf(this.key, this.type, text) || this.detected : '';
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
    if (!problem) this.showImage(imageUrl(this.bytes));
    this.dispatchEvent(new Event('edit'));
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
    try {
      const { bytes } = this;
      if (this.format.value === 'text' && textOf(bytes) === null)
        throw new Error('This value can’t be edited as text without altering its bytes.');
      this.print(this.format.value, bytes);
    } catch (error) {
      this.format.value = this.shownAs;
      this.verdict.textContent = error.message;
    }
  }

  indent() {
    this.area.value = indent(this.area.value);
    this.edited();
  }
}

customElements.define('value-editor', ValueEditor);
