// Helpers that create elements and tables.

const NEARLY_FULL = 0.8; // as in the alert on quotas

/** Creates an element. Strings become text nodes, so keys and values never turn into markup. An attribute that is a
 * function is an event listener, as in {onclick: save}. One that is false or null is omitted. */
export function make(name, attributes = {}, ...children) {
  return populate(document.createElement(name), attributes, children);
}

/** Like `make`, for SVG. */
export function draw(name, attributes = {}, ...children) {
  return populate(document.createElementNS('http://www.w3.org/2000/svg', name), attributes, children);
}

function populate(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === 'function') element.addEventListener(name.slice(2), value);
    else if (value !== false && value != null) element.setAttribute(name, value === true ? '' : value);
  }
  element.append(...children.flat().filter((child) => child !== false && child != null));
  return element;
}

export const button = (label, onclick, attributes = {}) =>
  make('button', { type: 'button', onclick, ...attributes }, label);

export const quiet = (...text) => make('p', { class: 'quiet' }, ...text);

/** Creates a field for a name or a prefix, which the browser must neither correct nor complete. */
export const textField = (attributes) =>
  make('input', { spellcheck: 'false', autocomplete: 'off', autocapitalize: 'off', ...attributes });

/** Returns the options of a <select>, for an array of values or for an object with a label for each value. */
export const options = (choices, selected) =>
  Object.entries(choices).map(([name, label]) => {
    const value = Array.isArray(choices) ? label : name;
    return make('option', { value, selected: value === selected }, label);
  });

/** Creates a line that reports on the user's last action, through `say(text, kind, ...elements)`. */
export function statusLine() {
  const line = make('p', { class: 'note', role: 'status' });
  line.say = (text, kind = '', ...more) => line.replaceChildren(make('span', { class: kind }, text, more));
  return line;
}

/** Creates a button that reveals other buttons. Choosing one, pressing Escape or clicking elsewhere hides them. */
export function menu(label, buttons, signal) {
  const list = make('div', { hidden: true }, buttons);
  const toggle = button(label, () => setOpen(list.hidden), { 'aria-expanded': 'false' });
  const element = make('div', { class: 'menu' }, toggle, list);
  const setOpen = (open) => {
    if (list.contains(document.activeElement)) toggle.focus();
    list.hidden = !open;
    toggle.setAttribute('aria-expanded', open);
    if (open) list.scrollIntoView({ block: 'nearest' });
  };
  // Closing before the click's own handler runs lets a dialog return the focus to the toggle.
  addEventListener('click', ({ target }) => target === toggle || setOpen(false), { signal, capture: true });
  addEventListener('keydown', ({ key }) => key === 'Escape' && setOpen(false), { signal });
  addEventListener('keyup', ({ target }) => element.contains(target) || setOpen(false), { signal });
  return element;
}

/** Marks a key that expires. The style sheet supplies the text, so that it is never copied as part of the name. */
export const ttlBadge = () => make('span', { class: 'badge tight ttl', role: 'img', title: 'Has a TTL or a lease' });

/** Returns the nodes for a text in which backticks mark code. */
export const withCode = (text) => text.split('`').map((part, at) => (at % 2 ? make('code', {}, part) : part));

/** Creates a section whose heading has `actions` beside it. */
export const section = (title, actions, ...content) =>
  make('section', {}, make('div', { class: 'tools heading' }, make('h2', {}, title), actions), content);

/** Returns the children of a <dl> for rows of [term, ...description]. */
export const facts = (rows) =>
  rows.map(([term, ...text]) => make('div', {}, make('dt', {}, term), make('dd', {}, text)));

/** Creates a bar that shows how much of a limit is used. It changes its colour near the limit if it `warns`. */
export function bar(used, limit, label, warns = true) {
  const share = used >= limit ? 1 : used / limit;
  const kind = !warns || share < NEARLY_FULL ? 'first' : share < 1 ? 'tight' : 'bad';
  const filled = make('span');
  filled.style.width = `${100 * share}%`;
  return make(
    'span',
    { class: `bar ${kind}`, role: 'meter', 'aria-label': label, 'aria-valuenow': Math.floor(100 * share) },
    filled,
  );
}

/** Replaces an element's children only if they differ, so that a selection and the focus survive a refresh. */
export function update(element, children) {
  const now = element.childNodes;
  if (now.length !== children.length || children.some((child, at) => !child.isEqualNode(now[at])))
    element.replaceChildren(...children);
}

/** A custom element. `begin` is called when it joins the page, with a signal that aborts when it leaves. */
export class Part extends HTMLElement {
  connectedCallback() {
    this.ending = new AbortController();
    this.begin(this.ending.signal);
  }

  disconnectedCallback() {
    this.ending.abort();
  }
}

/** Creates a table for `fill`. It says that it is loading until then. On a phone, each row is a card. */
export function table(label, columns) {
  const head = columns.map((column) => make('th', { scope: 'col' }, column));
  return make(
    'div',
    { class: 'table', role: 'region', 'aria-label': label, 'aria-busy': 'true', tabindex: 0 },
    make('table', {}, make('thead', {}, make('tr', {}, head)), make('tbody')),
  );
}

/** Shows rows of [name, ...cells], where a cell is text or elements. Unchanged cells keep their element and focus. */
export function fill(container, rows) {
  container.removeAttribute('aria-busy');
  const [body] = container.querySelector('table').tBodies;
  const columns = [...container.querySelectorAll('th')].map((heading) => heading.textContent);
  const cellsOf = ([, ...cells]) => cells.map((cell, at) => make('td', { 'data-column': columns[at] }, cell));
  const names = [...body.rows].map((row) => row.dataset.name);
  if (names.length !== rows.length || rows.some(([name], at) => name !== names[at])) {
    body.replaceChildren(...rows.map((row) => make('tr', { 'data-name': row[0] }, cellsOf(row))));
    return;
  }
  rows.forEach((row, at) => {
    for (const [column, cell] of cellsOf(row).entries()) {
      const now = body.rows[at].cells[column];
      if (!now.isEqualNode(cell)) now.replaceWith(cell);
    }
  });
}
