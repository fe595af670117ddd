// The API view: the node's OpenAPI document, with a form that sends each request.

import { fetchResponse, readText, urlOf } from './api.js';
import { Part, button, fill, make, section, table, withCode } from './elements.js';
import { download } from './files.js';
import { Feed } from './pulse.js';

const OUTPUT_LENGTH_MAX = 1 << 20; // A watch never ends, and an export can be huge.

class ReferenceView extends Part {
  begin(signal) {
    this.about = make('p', { class: 'quiet' });
    this.operations = make('ol', { class: 'operations' });
    this.errors = table('Errors', ['Status', 'Code']);
    const save = button('Download openapi.json', async () => download('openapi.json', await readText('/openapi.json')));
    const feed = new Feed('The reference', signal, () => this.load(signal));
    const errors =
      'Errors are `application/problem+json` (RFC 9457). An `outcome` of `unknown` means that the write may be applied.';
    this.replaceChildren(
      section('HTTP API', [save], this.about, feed.note, this.operations),
      section('Errors', [], make('p', { class: 'quiet' }, withCode(errors)), this.errors),
    );
  }

  /** Loads the document only once, so that the forms keep their input. */
  async load(signal) {
    if (this.operations.childElementCount) return;
    const { info, paths } = JSON.parse(await readText('/openapi.json', signal));
    this.about.textContent = `${info.summary} Release ${info.version}. Requests that you send here act on this cluster.`;
    const statuses = new Map();
    for (const [path, methods] of Object.entries(paths)) {
      for (const [method, operation] of Object.entries(methods)) {
        if (method !== 'head') this.operations.append(operationItem(method.toUpperCase(), path, operation, signal));
        for (const [status, response] of Object.entries(operation.responses))
          for (const code of response['x-codes'] ?? []) statuses.set(code, status);
      }
    }
    const rows = Array.from(statuses, ([code, status]) => [code, status, make('code', { id: code }, code)]);
    rows.sort((one, other) => one[1] - other[1]);
    fill(this.errors, rows);
    document.getElementById(location.hash.split('/')[2])?.scrollIntoView(); // An error's `type` links to its code.
  }
}

function operationItem(method, path, operation, signal) {
  const summary = make(
    'summary',
    {},
    make('b', { class: `did ${method === 'GET' ? 'good' : 'tight'}` }, method),
    make('code', { class: 'name' }, path),
    make('span', { class: 'quiet' }, operation.summary),
  );
  const details = make('details', {}, summary);
  const expand = () => details.append(requestForm(method, path, operation, signal), responseTable(operation));
  details.addEventListener('toggle', expand, { once: true });
  return make('li', {}, details);
}

function requestForm(method, path, { summary, parameters, requestBody }, signal) {
  const fields = parameters.map((each) => ({
    ...each,
    input: make('input', { 'aria-label': each.name, required: each.in === 'path', spellcheck: 'false' }),
  }));
  const list = table(`Parameters: ${summary}`, ['Parameter', 'Description', 'Value']);
  const rows = fields.map(({ name, in: place, description, schema, input }) => [
    name,
    [make('code', {}, name), ' ', make('small', {}, place)],
    withCode(description + (schema.enum ? ` (${schema.enum.join(', ')})` : '')),
    input,
  ]);
  fill(list, rows);
  const [type, content] = Object.entries(requestBody?.content ?? {})[0] ?? [];
  const body = type && make('textarea', { 'aria-label': 'Body', placeholder: `Body: ${type}`, rows: 4 });
  const example = content?.example != null && button('Example', () => (body.value = textOf(content.example)));
  const output = make('div');
  let sending = null;
  const stop = button('Stop', () => sending.abort(), { hidden: true });
  const onclick = async () => {
    if (!fields.every(({ input }) => input.reportValidity())) return;
    sending?.abort();
    const own = new AbortController();
    sending = own;
    stop.hidden = false;
    const given = { path: {}, query: {}, header: {} };
    for (const { name, in: place, input } of fields) if (input.value) given[place][name] = input.value;
    const target = path.replace(/\{(\w+)\}/g, (_, name) => encodeURIComponent(given.path[name]));
    output.replaceChildren(make('pre', { tabindex: 0 }));
    await show(output.firstChild, method, target, given.query, {
      headers: given.header,
      body: body?.value ? new Blob([body.value]) : null,
      signal: AbortSignal.any([signal, own.signal]),
    });
    if (sending === own) stop.hidden = true;
  };
  const buttons = make('div', { class: 'buttons' }, button('Send', onclick, { class: 'main' }), stop, example);
  return make('div', { class: 'form' }, fields.length > 0 && list, body, buttons, output);
}

/** Sends a request, and appends the response to `output` as it arrives. */
async function show(output, method, path, query, options) {
  output.append(`${method} ${urlOf(path, query)}\n\n`);
  try {
    const response = await fetchResponse(method, path, query, options);
    const headers = Array.from(response.headers, ([name, value]) => `${name}: ${value}\n`);
    output.append(`${response.status || 'A redirect'} ${response.statusText}\n`, ...headers, '\n');
    if (!response.body) return;
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let length = 0; length < OUTPUT_LENGTH_MAX;) {
      const { done, value } = await reader.read();
      if (done) return;
      output.append(value);
      length += value.length;
    }
    output.append('\n\nThe rest is not shown.');
    await reader.cancel();
  } catch (error) {
    const reason = options.signal.aborted ? 'Stopped' : error.message;
    output.append(`\n${reason}.${method === 'GET' ? '' : ' It is unknown whether the request was applied.'}`);
  }
}

function responseTable({ summary, responses }) {
  const list = table(`Responses: ${summary}`, ['Status', 'Response']);
  const rows = Object.entries(responses).map(([status, { description, content = {} }]) => {
    const examples = status < 300 ? Object.values(content).flatMap(examplesOf) : [];
    const blocks = examples.map((each) => make('pre', { tabindex: 0 }, textOf(each)));
    return [status, status, [...withCode(description), ...blocks]];
  });
  fill(list, rows);
  return list;
}

function examplesOf({ examples, example }) {
  if (examples) return Object.values(examples).map(({ value }) => value);
  return example === undefined ? [] : [example];
}

const textOf = (example) => (typeof example === 'string' ? example : JSON.stringify(example, null, 2));

customElements.define('reference-view', ReferenceView);
