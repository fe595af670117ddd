// The console: a web page that every node serves, for inspecting a cluster and editing values.
//
//   main.js       sign-in, routing and health     api.js         requests to the node
//   session.js    the user's permissions          pulse.js       polls the node every two seconds
//   keys.js       the keys view, with tree.js, search.js, folder.js, key.js, drafts.js and editor.js
//   copy.js       duplicates and renames keys, and undoes a deletion
//   changes.js    the changes view, and the history of one key
//   cluster.js    the cluster view, with members.js, alarms.js, charts.js, activity.js and metrics.js
//   backups.js    the timeline of backups         commands.js    commands to copy
//   locks.js      the view of locks and leases    tokens.js      the tokens view, with roles.js
//   usage.js      the view of who uses what, with quotas.js
//   elements.js   creates elements and tables     dialogs.js     modal dialogs
//   values.js     bytes as text, hex and Base64   difference.js  diffs of values
//   syntax.js     checks and highlights values    yaml.js        the YAML scanner
//   names.js      keys as text and in URLs        units.js       formats numbers
//   files.js      uploads, downloads and images   reference.js   the API view
//
// There is no build step: the node serves these files as they are. The API is the only source of data. The page first
// loads only what the tree of keys needs (`modulepreload` in index.html), and the other modules right after, so that
// every view opens even if the node dies.

import { causesOf } from './alarms.js';
import { Problem, ROOT, token } from './api.js';
import { closeDialog } from './dialogs.js';
import { make, quiet, update, withCode } from './elements.js';
import { addressOf, folderAddress, parseAddress, visibleKey } from './names.js';
import { pulse } from './pulse.js';
import { isOperator, loadSession, managesTokens, session, signOut } from './session.js';
import { counted, moment } from './units.js';
import './keys.js';

const RETRY_MS = 1000;
const VIEWS = {
  keys: 'Keys',
  changes: 'Changes',
  locks: 'Locks',
  usage: 'Usage',
  cluster: 'Cluster',
  backups: 'Backups',
  tokens: 'Tokens',
  reference: 'API',
};
const RESTRICTED = { backups: isOperator, tokens: managesTokens };
const SESSION_REST_MS = 10_000;
const FAILURE_SHOWN_MS = 8000;
const FIRST_TOKEN =
  'A new cluster’s first token is in the file that `--bootstrap-token-file` names. ' +
  'After `raftkv up`, that is `admin-token` in the data directory.';

const main = document.querySelector('main');
const health = document.querySelector('#health');
const warning = document.querySelector('#warning');

let subject = 'Sign in'; // what the page shows, for its title
let shownGrants = ''; // the permissions for which the view was built, as JSON

/** Identifies the cluster. Its name comes first in the title, because a narrow tab shows only the beginning. Without a
 * name, the ID tells apart clusters that take turns at one address, as through a forwarded port. */
function showCluster() {
  const { cluster_name: name, cluster_id: id = '' } = pulse.status ?? {};
  const [address, shortId] = [ROOT.replace(/^\w+:\/\//, ''), id.slice(0, 8)];
  update(document.querySelector('#cluster'), [
    make('b', {}, `${name ?? address} `),
    make('code', { title: `Cluster ID ${id}` }, shortId),
  ]);
  document.title = `${name ?? `${address} ${shortId}`} · ${subject} · raftkv`;
}

/** Shows the view that the URL names. `#/keys/app%2Fconfig` is the key app/config. */
function show() {
  if (!pulse.running) return;
  const [, name, ...rest] = location.hash.split('/'); // A user may type a key's slashes unencoded.
  const chosen = Object.hasOwn(VIEWS, name) && (RESTRICTED[name]?.() ?? true) ? name : 'keys';
  for (const link of document.querySelectorAll('nav a')) {
    if (link.hash === `#/${chosen}`) link.setAttribute('aria-current', 'page');
    else link.removeAttribute('aria-current');
  }
  const tag = `${chosen}-view`;
  if (main.firstElementChild?.localName !== tag) main.replaceChildren(make(tag));
  const target = parseAddress(chosen === 'keys' ? rest.join('/') : '');
  if (target.name) history.replaceState(null, '', (target.folder ? folderAddress : addressOf)(target.name));
  subject = visibleKey(target.name) || VIEWS[chosen];
  showCluster();
  if (chosen === 'keys') main.firstElementChild.show(target);
}

/** Shows the node's verdict on the cluster, and how many more members may fail. */
function showHealth() {
  if (!pulse.running) return;
  const { status, responding, throttled, loggedOut } = pulse;
  const text = warningOf(pulse);
  warning.hidden = text.length === 0;
  update(warning, [make('span', {}, text)]);
  if (!responding || throttled) {
    Object.assign(health, {
      className: 'bad',
      title: '',
      textContent: throttled || loggedOut ? 'Health unknown' : `${status?.name ?? 'This node'} is not responding`,
    });
    return;
  }
  const { state, summary, reachable, voters, failures_tolerated: spare } = status.health;
  health.className = { healthy: spare ? 'good' : 'tight', degraded: 'tight', down: 'bad' }[state];
  const causes = causesOf(status);
  health.title = causes.flatMap(({ details }) => details).join('\n');
  const tolerated = spare ? counted(spare, 'failure') : 'no failure';
  const others = causes.length > 1 ? ` (+${causes.length - 1} more)` : '';
  const verdict = {
    healthy: `${reachable} of ${voters} members reachable; tolerates ${tolerated}`,
    degraded: `${causes[0]?.title}${others}; tolerates ${tolerated}`,
    down: summary,
  }[state];
  if (health.textContent !== verdict) health.textContent = verdict;
}

let failure = { until: 0 }; // the last action that failed without a place of its own to say so

/** Returns the parts of the warning above every view, which says why all data may be old. */
function warningOf({ status, responding, throttled, loggedOut, since }) {
  const failed = Date.now() < failure.until ? [`The action failed: ${failure.message}. `] : [];
  if (throttled) return [...failed, `This token is over its rate limit. Showing data from ${moment(since)}.`];
  if (loggedOut) {
    const link = make('a', { href: `${ROOT}/`, target: '_blank' }, 'Log in again in a new tab'); // Unsaved edits stay.
    return [...failed, `Your login has expired. Showing data from ${moment(since)}. `, link];
  }
  if (responding && status.ready) return failed;
  const others = (status?.peers ?? []).filter(
    ({ name, client_url: url }) => name !== status.name && /^https?:/.test(url),
  );
  const links = others.flatMap(({ name, client_url: url }) => [
    ' ',
    make('a', { href: `${url}/${location.hash}` }, name),
  ]);
  const reason = responding
    ? `${status.name} ${status.leader ? 'is not ready' : 'has no leader'}. Showing its local data at revision ${status.revision}, which may be out of date.`
    : `${status?.name ?? 'This node'} has not responded since ${moment(since)}, so this page may be out of date. Retrying automatically.`;
  return [...failed, reason, links.length ? ' Other members:' : '', ...links];
}

/** Loads a module of the console. Browsers remember that an import has failed, so the page is then reloaded once the
 * node responds. */
function load(name) {
  import(`./${name}.js`).catch((error) => {
    const waiting = new AbortController();
    const reload = () => {
      if (!pulse.responding || !document.querySelector('main :not(:defined)')) return;
      waiting.abort();
      location.reload();
    };
    if (!(error instanceof TypeError)) throw error;
    pulse.addEventListener('poll', reload, { signal: waiting.signal });
  });
}

function signIn(problem = '') {
  document.querySelector('nav').hidden = true;
  const field = make('input', { type: 'password', autocomplete: 'off', required: true });
  const submit = (event) => {
    event.preventDefault();
    const text = field.value.trim();
    if (/[^ -~]/.test(text)) {
      signIn('Invalid token: it contains a non-ASCII character. Copy it again.'); // No header could carry it.
      return;
    }
    token.set(text);
    begin('This node does not recognize that token. It may be mistyped, expired or revoked.');
  };
  main.replaceChildren(
    make(
      'form',
      { class: 'sign-in', onsubmit: submit },
      make('h2', {}, 'Sign in'),
      make('label', {}, 'Token', field),
      make('p', { class: 'note bad', role: 'alert' }, problem),
      make('button', { class: 'main' }, 'Sign in'),
      quiet('Ask an administrator for a token. It is stored only in this tab.'),
      quiet(withCode(FIRST_TOKEN)),
    ),
  );
  field.focus();
}

/** Returns to the sign-in form without reloading the page, which would discard unsaved edits. */
function endSession() {
  token.forget();
  closeDialog();
  warning.hidden = document.querySelector('#leave').hidden = true;
  Object.assign(health, { className: '', title: '', textContent: '' });
  subject = 'Sign in';
  showCluster();
  signIn('Your session has ended. Sign in again to continue. Any unsaved values are kept in this tab.');
}

function showPermittedLinks() {
  shownGrants = JSON.stringify(session.grants);
  for (const [name, isPermitted] of Object.entries(RESTRICTED))
    document.querySelector(`nav [href="#/${name}"]`).hidden = !isPermitted();
}

/** Builds the view again when a role of the token has changed, but not during a dialog or a transfer. */
function followGrants() {
  setInterval(async () => {
    if (document.hidden || !pulse.running || !pulse.responding) return;
    await loadSession().catch(() => null); // The pulse reports failures.
    const isCurrent = shownGrants === JSON.stringify(session.grants);
    if (isCurrent || !pulse.running || document.querySelector('dialog, progress')) return;
    showPermittedLinks();
    main.replaceChildren();
    show();
  }, SESSION_REST_MS);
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
  showPermittedLinks();
  const signOutButton = document.querySelector('#leave');
  signOutButton.hidden = token.get() === null; // A page can't withdraw a client certificate.
  signOutButton.title = `Signed in as ${session.name}`;
  await pulse.start(); // The status decides how the views read.
  addEventListener('hashchange', show);
  show();
  [...Object.keys(VIEWS), 'folder', 'key', 'search'].forEach(load); // Each module defines its element.
}

document.querySelector('#leave').addEventListener('click', signOut);
document.querySelector('#skip').addEventListener('click', (event) => {
  event.preventDefault(); // The fragment selects the view.
  main.focus();
});
pulse.addEventListener('poll', showHealth);
pulse.addEventListener('poll', showCluster);
pulse.addEventListener('unauthenticated', endSession);
addEventListener('unhandledrejection', (event) => {
  if (event.reason.name === 'AbortError') event.preventDefault();
  if (!(event.reason instanceof Problem)) return;
  event.preventDefault();
  failure = { message: event.reason.message, until: Date.now() + FAILURE_SHOWN_MS };
  showHealth();
});
showCluster();
followGrants();
begin();
