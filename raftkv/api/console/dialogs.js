// There is at most one dialog. It belongs to its view, shows that it is working, and its default button loses nothing.
//
// Leaving the view cancels the dialog. But while it writes, or shows what can't be shown again, it `holds` the view:
// Back and Escape then do nothing, because the user would never see the result.

import { describeFailure } from './api.js';
import { button, make } from './elements.js';

let current = null;
let hasChanged = false; // whether a dialog has opened, advanced or closed since the last separate click or keystroke

/** Opens a dialog, unless one is open, and resolves when it closes. `question` may be an async function that returns
 * the question, or nothing if there is none to ask. A question has:
 *
 *   content   its elements. The fields keep their input if `send` throws, so that the request can be corrected.
 *   buttons   each as [name, label, class]. The first is the default, unless its class is `danger`.
 *   send      does the work, given the button's name. It returns nothing, or the next question with its `title`.
 *   holds     true if only the button Done may close it. */
export function ask(title, question) {
  return new Promise((resolve) => {
    if (current) return resolve();
    current = new Dialog(title, resolve);
    if (typeof question !== 'function') return current.show(question);
    current.show({ send: question });
    return current.work(question, false);
  });
}

export function closeDialog() {
  if (!current) return;
  current.element.close();
  current.element.remove();
  current.onClosed();
  [current, hasChanged] = [null, true];
}

class Dialog {
  href = location.href;
  element = make('dialog', {
    'aria-labelledby': 'question',
    oncancel: () => this.holds || closeDialog(),
    onclose: () => current === this && this.element.showModal(), // Safari ignores `closedby`.
  });

  constructor(title, onClosed) {
    Object.assign(this, { title, onClosed });
    document.body.append(this.element);
  }

  show({ title = this.title, content = [], buttons = [], send, holds = false }) {
    const onsubmit = (event) => {
      event.preventDefault();
      if (event.submitter && !this.holds) this.work(() => send(event.submitter.value), true);
    };
    const choices = buttons.map(([value, label, kind], at) =>
      make('button', { value, class: kind, formnovalidate: at > 0 }, label),
    );
    const close = button(send ? 'Cancel' : 'Done', closeDialog);
    this.note = make('p', { class: 'note bad', role: 'alert' });
    this.status = make('span', { class: 'quiet', role: 'status' });
    const footer = make('footer', {}, choices, close, this.status);
    this.fields = make('fieldset', { class: 'fields' }, content, this.note, footer);
    this.default = this.fields.querySelector('[autofocus]') ?? (choices[0]?.matches('.main') ? choices[0] : close);
    this.element.replaceChildren(make('h2', { id: 'question' }, title), make('form', { onsubmit }, this.fields));
    if (!this.element.open) this.element.showModal();
    this.wait(holds);
  }

  async work(task, writes) {
    this.note.textContent = '';
    this.status.replaceChildren(make('progress', { 'aria-hidden': 'true' }), writes ? 'Working…' : 'Loading…');
    this.hold((this.fields.disabled = writes));
    try {
      const next = await task();
      if (current === this) next ? this.show(next) : closeDialog();
    } catch (problem) {
      this.note.append(problem.outcome === 'unknown' ? describeFailure(problem, 'applied') : `${problem.message}.`);
      if (current === this) this.wait(false);
    }
  }

  /** Waits for the user. Typing replaces a suggested number, and continues a suggested name. */
  wait(holds) {
    const field = this.default;
    hasChanged = true;
    this.hold(holds);
    this.fields.disabled = false;
    this.status.replaceChildren();
    field.focus();
    if (field.type === 'number' || field.readOnly) field.select();
    else if (field.type === 'text') field.setSelectionRange(field.value.length, field.value.length);
  }

  hold(holds) {
    this.holds = holds;
    this.element.setAttribute('closedby', holds ? 'none' : 'closerequest');
  }
}

/** The rest of a double click, or of a key that is held down, was not meant for what has just appeared under it.
 * Nor was a second Enter meant for the editor, where it would begin the value with a line break. */
function ignoreRepetition(event) {
  hasChanged &&= event.repeat || event.detail > 1 || (event.key === 'Enter' && event.target.matches('textarea'));
  if (!hasChanged) return;
  event.preventDefault();
  event.stopImmediatePropagation();
}

for (const type of ['mousedown', 'click', 'keydown']) addEventListener(type, ignoreRepetition, { capture: true });
// This listener precedes those that show the view of the new address.
addEventListener('hashchange', () => (current?.holds ? history.pushState(null, '', current.href) : closeDialog()));
addEventListener('beforeunload', (event) => current?.holds && event.preventDefault());
