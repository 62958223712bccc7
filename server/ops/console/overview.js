// The first page: what would be lost if this region died now, why it is slow, and whether it is backed up.

import { attempt } from './api.js';
import { backupViews } from './backups.js';
import { badge, card, choice, empty, failure, fill, findings, h, muted, table, tableLink } from './dom.js';
import { failoverCard } from './failover.js';
import { bound, bytes, count, duration } from './format.js';
import { loadAnswer } from './performance.js';
import { STEPS, plot } from './plot.js';
import { regionsPicture } from './regions.js';

const SPANS = { '15 min': 900, '1 h': 3_600, '6 h': 21_600, '24 h': 86_400 };
const COLOURS = 4;

// The node samples about every 12 s.
const GAP_MIN_MS = 30_000;

const TIME_AXIS = { format: duration, steps: STEPS.duration, floor: 100 };
const SIZE_AXIS = { format: bytes, steps: STEPS.bytes, floor: 4096 };
const PLOTS = [
  { field: 'lag_ms', title: 'Outgoing lag', note: 'lost if this region dies', ...TIME_AXIS },
  { field: 'rpo_ms', title: 'Incoming lag', note: 'lost if the peer dies', ...TIME_AXIS },
  { field: 'backlog_bytes', title: 'Backlog', note: 'kept for the peer', ...SIZE_AXIS },
];

let spanSeconds = SPANS['15 min'];

function verdict({ region, level, sentence, isStale }) {
  return h(`section.verdict.${isStale ? 'unknown' : level}`, {},
    h('p.question', {}, 'What would I lose if this region died now?'),
    h('h1', {}, isStale ? `Unknown: there is no current data from ${region}.` : sentence));
}

function linkState(link) {
  const quarantined = link.rows_quarantined + link.peer_rows_quarantined;
  const notes = [
    link.cause,
    link.warning,
    link.sync && `${Math.floor(link.sync.fraction_ppm / 1e4)} % copied`,
    quarantined > 0 && `${count(quarantined, 'row')} in quarantine`,
    typeof link.backlog_seconds_left === 'number' && link.level !== 'ok'
      && `the link expires in about ${duration(link.backlog_seconds_left * 1e3)}`,
  ].filter(Boolean);
  return [badge(link.level, link.state), notes.length > 0 && h('p.note', {}, notes.join('; '))];
}

// A tablet without a leader reports no backlog, which must not read as an empty one.
const backlog = (link) =>
  bytes(link.backlog_bytes || link.lag_exact || link.level === 'ok' ? link.backlog_bytes : null);

function losses(tables) {
  if (tables.length === 0) return empty('This region has no tables.');
  const rows = tables.flatMap(({ name, level, loss, links }) => {
    const first = [tableLink(name), h(`span.loss.${level}`, {}, loss)];
    const enable = h('code', {}, `tidemark replication enable ${name} --peer NAME`);
    if (links.length === 0) return [[...first, muted('none'), enable, '', '', '']];
    return links.map((link, index) => [
      ...(index === 0 ? first : ['', '']), link.peer, linkState(link),
      bound(link.lag_ms, link.lag_exact), bound(link.rpo_ms, link.rpo_exact), backlog(link),
    ]);
  });
  return table(['Table', 'Would be lost', 'Peer', 'Link', '>Outgoing lag', '>Incoming lag', '>Backlog'], rows);
}

function health({ problems, operations, nodes, tablets, replication_factor, catalog_stale, isStale }) {
  const checked = `${count(nodes.length, 'node')}, ${count(tablets, 'tablet')}, `
    + `${count(replication_factor, 'replica')} per tablet`;
  const quiet = isStale || catalog_stale
    ? h('div.all-clear.unknown', {}, h('strong', {}, 'Unknown'), muted('The last check may be out of date.'))
    : h('div.all-clear.ok', {}, h('strong', {}, 'No problems'), muted(checked));
  return [problems.length ? findings('danger', problems) : quiet, findings('busy', operations)];
}

// The times without samples, and those in which some link was not streaming.
function shading(peers, start, end, gap) {
  const spans = peers.flatMap(({ points }) => points.map((point, index) => {
    const from = Math.max(points[index - 1]?.at ?? point.at - gap / 3, point.at - gap);
    return point.disturbed && { from, to: point.at, kind: 'disturbed' };
  }));
  const times = [start, ...peers.flatMap(({ points }) => points.map((point) => point.at)).sort((a, b) => a - b), end];
  const gaps = times.slice(1)
    .map((to, index) => to - times[index] > gap && { from: times[index], to, kind: 'missing' });
  return [...spans, ...gaps].filter(Boolean);
}

function drawHistory({ data, receivedAt }, frames, legend) {
  const end = Date.now();
  const peers = data.peers.map(({ peer, points }, index) => ({
    name: peer,
    colour: `colour-${index % COLOURS}`,
    points: points.map((point) => ({ ...point, at: receivedAt - point.age_ms })),
  }));
  // A node that has just started has less history than was asked for.
  const oldest = Math.min(end - 60_000, ...peers.map(({ points }) => points[0]?.at ?? end));
  const start = Math.max(end - spanSeconds * 1e3, oldest);
  const gap = Math.max(GAP_MIN_MS, 2 * data.step_ms);
  const spans = shading(peers, start, end, gap);
  PLOTS.forEach(({ field, title, ...axis }, index) => {
    const series = peers.map((peer) => ({ ...peer, points: peer.points.map((p) => ({ at: p.at, value: p[field] })) }));
    plot(frames[index], { ...axis, series, start, end, gap, spans, height: 168, label: `${title} over time` });
  });
  fill(legend, peers.map(({ name, colour }) => h(`span.key.${colour}`, {}, name)),
    h('span.key.disturbed', {}, 'not streaming'), h('span.key.missing', {}, 'no data'), muted('UTC'));
}

export function overviewPage(address) {
  const [top, picture, perTable, trouble] = Array.from({ length: 4 }, () => h('div', {}));
  const problems = h('div.problems', {});
  const [legend, frames] = [h('div.legend', {}), PLOTS.map(() => h('div.frame', {}))];
  const [failover, backups, load] = [failoverCard(), backupViews('#/backups'), h('div.fill', {})];
  const healthCard = card('Health', null, problems);
  let samples;

  async function refresh() {
    // Not awaited, because it may wait for a peer.
    failover.refresh();
    backups.refresh();
    const seconds = spanSeconds;
    const { data, error } = await attempt('history', { seconds });
    if (seconds !== spanSeconds) return;
    fill(trouble, error && error.status !== 0 && failure(error));
    if (data) samples = { data, receivedAt: Date.now() };
    if (samples) drawHistory(samples, frames, legend);
  }
  const spans = choice(SPANS, spanSeconds, (seconds) => {
    spanSeconds = seconds;
    refresh();
  });
  const figures = PLOTS.map(({ title, note }, index) =>
    h('figure', {}, h('figcaption', {}, h('strong', {}, title), muted(` ${note}`)), frames[index]));
  const plots = card('Replication over time', [legend, spans], trouble, h('div.plots', {}, figures));

  function show(overview) {
    fill(top, verdict(overview));
    fill(load, loadAnswer(overview, '#/performance'));
    backups.show(overview);
    fill(picture, regionsPicture(overview));
    fill(problems, health(overview));
    fill(perTable, losses(overview.tables));
    failover.show(overview);
    plots.hidden = failover.element.hidden = overview.peers.length === 0;
    if (samples) drawHistory(samples, frames, legend);
    if (address.get('show') === 'problems') healthCard.scrollIntoView({ block: 'center' });
    address.delete('show');
  }
  const element = h('div.page', {}, top, h('div.columns', {}, load, backups.top),
    h('div.columns', {}, card('Regions', null, picture), healthCard),
    plots, card('Tables', null, perTable), failover.element);
  return { section: 'overview', element, refresh, show };
}
