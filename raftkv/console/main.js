// The console: a web page that every node serves, for looking at a cluster and for changing a value by hand.
//
//   main.js       this file: signs in, shows the view that the address names, and how the cluster is
//   api.js        requests to the node            session.js    who looks, and what they may do
//   pulse.js      a look every two seconds        elements.js   makes elements and tables
//   keys.js       the view of the keys:           tree.js, search.js, folder.js, key.js with editor.js
//   changes.js    the view of all changes, and the history of one key
//   locks.js      the view of locks and leases
//   cluster.js    the view of the cluster:        metrics.js, charts.js
//   tokens.js     the view of the tokens          files.js      uploads, downloads and images
//   syntax.js     checks and highlights values    yaml.js       scans YAML for it
//   values.js     bytes as text, hex and Base64   difference.js what differs between two values
//   dialogs.js    questions before an act         units.js      numbers for people
//   names.js      keys as text, and their addresses
//
// There is no build step: the node serves these files as they are. The API is the only source of data. The tree of
// keys comes first, so the page loads only what that needs (`modulepreload` in index.html), and the rest when it is
// shown.

import { Problem, token } from './api.js';
import { make } from './elements.js';
import { addressOf, folderAddress, placeAt, visibleKey } from './names.js';
import { pulse } from './pulse.js';
import { enter, leave, managesTokens, session } from './session.js';
import { moment } from './units.js';
import './keys.js';

const AGAIN_MS = 1000;
const VIEWS = { keys: 'Keys', changes: 'Changes', locks: 'Locks', cluster: 'Cluster', tokens: 'Tokens' };

const main = document.querySelector('main');
const health = document.querySelector('#health');
const warning = document.querySelector('#warning');

/** Shows what the address names: `#/keys/app%2Fconfig` is the key app/config. */
function show() {
  const [, name, ...rest] = location.hash.split('/'); // a person may type the slashes of a key as they are
  const chosen = Object.hasOwn(VIEWS, name) && (name !== 'tokens' || managesTokens()) ? name : 'keys';
  for (const link of document.querySelectorAll('nav a')) {
    if (link.hash === `#/${chosen}`) link.setAttribute('aria-current', 'page');
    else link.removeAttribute('aria-current');
  }
  const tag = `${chosen}-view`;
  if (main.firstElementChild?.localName !== tag) {
    import(`./${chosen}.js`); // the element comes alive with it
    main.replaceChildren(make(tag));
  }
  const place = placeAt(rest.join('/'));
  if (place.name) history.replaceState(null, '', (place.folder ? folderAddress : addressOf)(place.name));
  document.title = `${visibleKey(place.name) || VIEWS[chosen]} · raftkv`;
  if (chosen === 'keys') main.firstElementChild.show(place);
}

/** One line that says whether the cluster works, and what it can still take. */
function showHealth() {
  const { cluster, status, answers } = pulse;
  warning.hidden = answers;
  if (!answers) {
    const others = (cluster?.members ?? []).filter(
      (member) => member.name !== status.name && /^https?:/.test(member.client_url),
    );
    const links = others.flatMap((member) => [' ', make('a', { href: member.client_url }, member.name)]);
    const who = status?.name ?? 'This node';
    health.className = 'bad';
    health.textContent = `${who} does not answer`;
    warning.replaceChildren(
      `${who} has not responded since ${moment(pulse.since)}. This page keeps trying.`,
      links.length ? ' Other members:' : '',
      ...links,
    );
    return;
  }
  if (!cluster) return;
  const { reachable, voters, quorum, failures_tolerated: spare } = cluster;
  const works = cluster.leader && reachable >= quorum;
  health.className = works ? (spare ? 'good' : 'tight') : 'bad';
  const line = `${reachable} of ${voters} members answer; ${spare || 'none'} may fail`;
  const text = works ? line : status.ready_reason || 'No leader is known';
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
      make('p', { class: 'quiet' }, 'The token stays in this tab. To make one, run “raftkv token create”.'),
    ),
  );
  field.focus();
}

/** Shows the views if the node lets this person in. Asks for a token if it wants one. */
async function begin(refusal = '') {
  try {
    if (!(await enter())) {
      signIn(token.get() === null ? '' : refusal);
      return;
    }
  } catch (problem) {
    main.replaceChildren(make('p', { class: 'note bad', role: 'status' }, `Trying again: ${problem.message}`));
    setTimeout(begin, AGAIN_MS, refusal);
    return;
  }
  document.querySelector('nav').hidden = false;
  document.querySelector('nav [href="#/tokens"]').hidden = !managesTokens();
  const out = document.querySelector('#leave');
  out.hidden = !session.guarded;
  out.title = `Signed in as ${session.name}`;
  pulse.start();
  show();
}

document.querySelector('#leave').addEventListener('click', leave);
document.querySelector('#skip').addEventListener('click', (event) => {
  event.preventDefault(); // the address names the view
  main.focus();
});
pulse.addEventListener('look', showHealth);
pulse.addEventListener('stranger', leave);
addEventListener('hashchange', show);
addEventListener('unhandledrejection', (event) => {
  if (event.reason.name === 'AbortError') event.preventDefault();
  if (!(event.reason instanceof Problem)) return;
  event.preventDefault();
  warning.hidden = false;
  warning.textContent = `That did not work: ${event.reason.message}.`;
});
begin();
