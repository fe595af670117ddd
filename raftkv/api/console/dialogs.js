// Modal dialogs that ask for a confirmation or a choice.

import { describeFailure } from './api.js';
import { make } from './elements.js';

/** Shows a dialog. Returns the name of the button that was pressed, or null if it was closed. `buttons` are
 * [name, label, class]. The first one has the focus, unless it is destructive. */
export function choose(title, content, buttons, close = 'Cancel') {
  const { promise, resolve } = withResolvers();
  const destructive = buttons[0]?.[2] === 'danger';
  const focusElsewhere = destructive || content.querySelector?.('[autofocus]');
  const dialog = make(
    'dialog',
    { 'aria-labelledby': 'question', onclose: () => resolve(dialog.returnValue || null) },
    make(
      'form',
      { method: 'dialog' },
      make('h2', { id: 'question' }, title),
      make('div', { class: 'content' }, content),
      make(
        'footer',
        {},
        buttons.map(([name, label, kind], at) =>
          make(
            'button',
            { value: name, class: kind, formnovalidate: at > 0, autofocus: at === 0 && !focusElsewhere },
            label,
          ),
        ),
        make('button', { value: '', formnovalidate: true, autofocus: destructive }, close),
      ),
    ),
  );
  document.body.append(dialog);
  dialog.showModal();
  placeCaret(document.activeElement);
  return promise.finally(() => dialog.remove());
}

/** Shows a form until `send` succeeds with the name of the pressed button, and returns its result. Returns null if the
 * user cancels. The fields keep their content, so that a rejected request can be corrected. */
export async function submit(title, fields, buttons, send) {
  const note = make('p', { class: 'note bad', role: 'alert' });
  const content = make('div', { class: 'fields' }, fields, note);
  for (let choice; (choice = await choose(title, content, buttons));) {
    try {
      return await send(choice);
    } catch (problem) {
      note.textContent = problem.outcome === 'unknown' ? describeFailure(problem, 'applied') : `${problem.message}.`;
    }
  }
  return null;
}

/** Typing replaces a suggested number, and continues a suggested name. Browsers would put the caret before either. */
function placeCaret(field) {
  if (field.type === 'number' || field.readOnly) field.select();
  else if (field.type === 'text') field.setSelectionRange(field.value.length, field.value.length);
}

function withResolvers() {
  let resolve;
  const promise = new Promise((done) => (resolve = done));
  return { promise, resolve };
}
