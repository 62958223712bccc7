// Routing, polling, sign-in, and the rule that old data never looks current.
//
// A page is `{ element, refresh?, show? }`: `refresh()` fetches its own data, and `show(overview)` draws the region's.

import { adoptToken, attempt, forgetToken, hasToken, setToken } from './api.js';
import { backupsPage } from './backups.js';
import { badge, card, empty, failure, fill, h, muted } from './dom.js';
import { count, duration, sentence } from './format.js';
import { nodesPage } from './nodes.js';
import { overviewPage } from './overview.js';
import { performancePage } from './performance.js';
import { readingsPage } from './readings.js';
import { tablesPage } from './tables.js';

const POLL_MS = 2_000;
const AGE_MAX_MS = 10_000;
const PAGES = new Map([
  ['', overviewPage], ['performance', performancePage], ['backups', backupsPage], ['nodes', nodesPage],
  ['tables', tablesPage], ['table', readingsPage],
]);

const main = document.querySelector('main');
const slot = (id) => document.getElementById(id);

let page;
// The last overview, when it was measured, and why the latest request for one failed.
let overview, measuredAt, error;
// Incremented to abandon a polling loop together with its requests in flight.
let generation = 0;

const isRefused = () => error?.status === 401 || error?.status === 403;

// Both clocks, because one can be set back and the other may stop while the computer sleeps.
const now = () => ({ wall: Date.now(), monotonic: performance.now() });
const age = () => overview.age_ms + Math.max(Date.now() - measuredAt.wall, performance.now() - measuredAt.monotonic);

function route() {
  if (adoptToken()) overview = error = undefined;
  const [name, query] = location.hash.replace(/^#\/?/, '').split('?');
  page = (PAGES.get(name) ?? overviewPage)(new URLSearchParams(query));
  for (const link of document.querySelectorAll('nav a')) {
    link.classList.toggle('current', link.dataset.page === page.section);
  }
  if (isRefused()) error = undefined;
  draw();
  poll();
}

async function poll() {
  const own = ++generation;
  while (own === generation) {
    const result = await attempt('overview');
    if (own !== generation) return;
    accept(result);
    if (!isRefused()) await page.refresh?.();
    // Repeating a refused request would only fill the audit log.
    if (isRefused() || document.hidden) return;
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
  }
}

function accept(result) {
  error = result.error;
  if (result.data) [overview, measuredAt] = [result.data, now()];
  if (isRefused()) overview = undefined;
  draw();
}

function draw() {
  const shows = (element) => main.firstChild === element || main.replaceChildren(element);
  // Cells need no permission to monitor.
  if (overview || (page.readsCells && error?.status === 403)) shows(page.element);
  else if (isRefused()) shows(signIn());
  else shows(error ? card('No data', null, failure(error)) : empty('Loading…'));
  drawFrame(true);
}

// Runs every second too, so that data turns grey even while a request hangs.
function drawFrame(changed) {
  const isStale = Boolean(overview) && (Boolean(error) || age() > AGE_MAX_MS);
  const wasStale = document.body.classList.contains('stale');
  document.body.classList.toggle('stale', isStale);
  document.body.classList.toggle('no-quorum', Boolean(overview?.catalog_stale));
  if (overview && (changed || isStale !== wasStale)) page.show?.({ ...overview, isStale });

  const cause = error ? sentence(error.message) : 'This node is slow to respond.';
  fill(slot('notice'), isStale && [
    h('strong', {}, 'The current state is unknown. '),
    `${cause} The data below is ${duration(age())} old. Try the console of another node.`,
  ]);
  fill(slot('place'), overview && place(overview));
  fill(slot('health'), overview && health(isStale));
  fill(slot('session'), overview?.caller && muted(overview.caller),
    hasToken() && h('button', { type: 'button', click: signOut }, 'Sign out'));
  document.title = overview ? `${overview.region} · Tidemark` : 'Tidemark';
}

const place = ({ region, cluster, node }) =>
  [h('strong', {}, region), muted(`${cluster === region ? '' : ` ${cluster}`} · n${node}`)];

function health(isStale) {
  if (!isStale && overview.problems.length) {
    return h('a', { href: '#/?show=problems' }, badge('danger', count(overview.problems.length, 'problem')));
  }
  return isStale || overview.catalog_stale ? badge('unknown', 'Unknown') : badge('ok', 'Healthy');
}

function signOut() {
  forgetToken();
  overview = error = undefined;
  route();
}

function signIn() {
  const input = h('input', { type: 'password', id: 'token', autocomplete: 'off', required: '', autofocus: '' });
  const submit = (event) => {
    event.preventDefault();
    setToken(input.value);
    route();
  };
  const isAnonymous = error.status === 401 && !hasToken();
  return h('form.card.sign-in', { submit },
    h('h1', {}, 'Sign in'),
    isAnonymous ? h('p', {}, 'This node requires an API token, a JWT or a client certificate.') : failure(error),
    h('label', { for: 'token' }, 'Token'),
    h('div.field', {}, input, h('button.primary', {}, 'Sign in')),
    h('p.muted', {}, 'The token stays in this tab until you close it. The console needs the monitor permission, ',
      'and read on a table to show its rows. An administrator creates a token with ',
      h('code', {}, 'tidemark token create NAME --grant monitor'), '.'));
}

addEventListener('hashchange', route);
addEventListener('resize', () => drawFrame(true));
document.addEventListener('visibilitychange', () => {
  drawFrame(false);
  if (!document.hidden && !isRefused()) poll();
});
setInterval(() => drawFrame(false), 1_000);
route();
