// The console: a web page that every node serves, for inspecting a cluster and editing values.
//
//   main.js       sign-in, routing and health     api.js         requests to the node
//   session.js    the user's permissions          pulse.js       polls the node every two seconds
//   keys.js       the keys view, with tree.js, search.js, folder.js, key.js and editor.js
//   changes.js    the changes view, and the history of one key
//   cluster.js    the cluster view, with metrics.js and charts.js
//   locks.js      the view of locks and leases    tokens.js      the tokens view
//   usage.js      the view of who uses what, and of quotas
//   elements.js   creates elements and tables     dialogs.js     modal dialogs
//   values.js     bytes as text, hex and Base64   difference.js  diffs of values
//   syntax.js     checks and highlights values    yaml.js        the YAML scanner
//   names.js      keys as text and in URLs        units.js       formats numbers
//   files.js      uploads, downloads and images
//
// There is no build step: the node serves these files as they are. The API is the only source of data. The page first
// loads only what the tree of keys needs (`modulepreload` in index.html), and the other modules on demand.

import { Problem, token } from './api.js';
import { make } from './elements.js';
import { addressOf, folderAddress, parseAddress, visibleKey } from './names.js';
import { pulse } from './pulse.js';
import { loadSession, managesTokens, session, signOut } from './session.js';
import { moment } from './units.js';
import './keys.js';

const RETRY_MS = 1000;
const VIEWS = { keys: 'Keys', changes: 'Changes', locks: 'Locks', usage: 'Usage', cluster: 'Cluster', tokens: 'Tokens' };

const main = document.querySelector('main');
const health = document.querySelector('#health');
const warning = document.querySelector('#warning');

/** Shows the view that the URL names. `#/keys/app%2Fconfig` is the key app/config. */
function show() {
  const [, name, ...rest] = location.hash.split('/'); // A user may type a key's slashes unencoded.
  const chosen = Object.hasOwn(VIEWS, name) && (name !== 'tokens' || managesTokens()) ? name : 'keys';
  for (const link of document.querySelectorAll('nav a')) {
    if (link.hash === `#/${chosen}`) link.setAttribute('aria-current', 'page');
    else link.removeAttribute('aria-current');
  }
  const tag = `${chosen}-view`;
  if (main.firstElementChild?.localName !== tag) {
    import(`./${chosen}.js`); // The module defines the element.
    main.replaceChildren(make(tag));
  }
  const target = parseAddress(rest.join('/'));
  if (target.name) history.replaceState(null, '', (target.folder ? folderAddress : addressOf)(target.name));
  document.title = `${visibleKey(target.name) || VIEWS[chosen]} · raftkv`;
  if (chosen === 'keys') main.firstElementChild.show(target);
}

/** Shows the node's verdict on the cluster, and how many more members may fail. */
function showHealth() {
  const { cluster, status, responding } = pulse;
  warning.hidden = responding;
  if (!responding) {
    const others = (cluster?.members ?? []).filter(
      (member) => member.name !== status.name && /^https?:/.test(member.client_url),
    );
    const links = others.flatMap((member) => [' ', make('a', { href: member.client_url }, member.name)]);
    const nodeName = status?.name ?? 'This node';
    health.className = 'bad';
    health.textContent = `${nodeName} is not responding`;
    warning.replaceChildren(
      `${nodeName} has not responded since ${moment(pulse.since)}. This page keeps trying.`,
      links.length ? ' Other members:' : '',
      ...links,
    );
    return;
  }
  if (!cluster) return;
  const { state, summary, problems, reachable, voters, failures_tolerated: spare } = status.health;
  health.className = { healthy: spare ? 'good' : 'tight', degraded: 'tight', down: 'bad' }[state];
  health.title = problems.join('\n');
  const line = `${reachable} of ${voters} members reachable; ${spare || 'none'} may fail`;
  const text = { healthy: line, degraded: `Degraded: ${line}`, down: summary }[state];
  if (health.textContent !== text) health.textContent = text;
}

function signIn(problem = '') {
  document.querySelector('nav').hidden = true;
  const field = make('input', { type: 'password', autocomplete: 'off', required: true });
  const submit = (event) => {
    event.preventDefault();
    token.set(field.value.trim());
    begin('This node does not know that token.');
  };
  main.replaceChildren(
    make(
      'form',
      { class: 'sign-in', onsubmit: submit },
      make('h2', {}, 'Sign in'),
      make('label', {}, 'Token', field),
      make('p', { class: 'note bad', role: 'alert' }, problem),
      make('button', { class: 'main' }, 'Sign in'),
      make('p', { class: 'quiet' }, 'The token stays in this tab. To create one, run “raftkv token create”.'),
    ),
  );
  field.focus();
}

/** Shows the views, or the sign-in form if the node requires a valid token. */
async function begin(rejection = '') {
  try {
    if (!(await loadSession())) {
      signIn(token.get() === null ? '' : rejection);
      return;
    }
  } catch (problem) {
    main.replaceChildren(make('p', { class: 'note bad', role: 'status' }, `Trying again: ${problem.message}`));
    setTimeout(begin, RETRY_MS, rejection);
    return;
  }
  document.querySelector('nav').hidden = false;
  document.querySelector('nav [href="#/tokens"]').hidden = !managesTokens();
  const signOutButton = document.querySelector('#leave');
  signOutButton.hidden = !session.authenticated;
  signOutButton.title = `Signed in as ${session.name}`;
  pulse.start();
  show();
}

document.querySelector('#leave').addEventListener('click', signOut);
document.querySelector('#skip').addEventListener('click', (event) => {
  event.preventDefault(); // The fragment selects the view.
  main.focus();
});
pulse.addEventListener('poll', showHealth);
pulse.addEventListener('unauthenticated', signOut);
addEventListener('hashchange', show);
addEventListener('unhandledrejection', (event) => {
  if (event.reason.name === 'AbortError') event.preventDefault();
  if (!(event.reason instanceof Problem)) return;
  event.preventDefault();
  warning.hidden = false;
  warning.textContent = `That did not work: ${event.reason.message}.`;
});
begin();
