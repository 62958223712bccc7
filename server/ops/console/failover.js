// Who owns each replicated table, and whether a failover is safe now: the same as `tidemark dr status`.

import { attempt } from './api.js';
import { badge, card, empty, failure, fill, h, muted, table, tableLink } from './dom.js';
import { duration, time } from './format.js';

// The node reuses a status for 5 s, and takes 4 s for a new one while a peer does not respond.
const AGE_MAX_MS = 20_000;

function verdict({ safe, problems }, isStale) {
  if (isStale) return badge('unknown', 'Unknown');
  return [safe ? badge('ok', 'Safe') : badge('danger', 'Not safe'), problems.map((text) => h('p.note', {}, text))];
}

function automatic({ protection, failovers }, isStale) {
  const last = failovers.at(-1);
  const report = last && h('p.note', {}, `${last.to} took over at ${time(last.at_ms)}: ${last.cause}`);
  if (!protection) return [muted('off'), report];
  if (isStale) return [badge('unknown', 'Unknown'), report];
  if (protection.protected) return [badge('ok', 'Protected'), muted(` by ${protection.standby}`), report];
  return [badge('danger', 'Not protected'), h('p.note', {}, protection.cause), report];
}

function rows(status, isStale) {
  const { table: name, ownership: { mode, owner, epoch }, owner_reachable, max_rpo_ms, candidates } = status;
  const first = [
    tableLink(name), mode,
    [owner, muted(` epoch ${epoch}`), !owner_reachable && h('p.note', {}, 'does not respond or has no quorum')],
    automatic(status, isStale), max_rpo_ms === null ? muted('none') : duration(max_rpo_ms),
  ];
  if (candidates.length === 0) return [[...first, muted('none'), badge('danger', 'Not safe'), '', '']];
  return candidates.map((candidate, index) => [
    ...(index === 0 ? first : first.map(() => '')), candidate.region, verdict(candidate, isStale),
    candidate.rpo_ms === null ? 'unknown' : duration(candidate.rpo_ms),
    candidate.complete_through_ms ? time(candidate.complete_through_ms) : 'unknown',
  ]);
}

export function failoverCard() {
  const body = h('div', {}, empty('Loading…'));
  let status, error, isLoading = false, isOverviewStale = false;

  function draw() {
    if (!status) return error && fill(body, failure(error));
    const isStale = isOverviewStale || Boolean(error) || Date.now() - status.measuredAt > AGE_MAX_MS;
    const headings = [
      'Table', 'Mode', 'Owner', 'Automatic', '>Max RPO', 'Candidate', 'Failover', '>RPO', 'Complete through (UTC)',
    ];
    fill(body, error && error.status !== 0 && failure(error), status.tables.length === 0
      ? empty('No table is replicated.')
      : table(headings, status.tables.flatMap((one) => rows(one, isStale))));
  }

  async function refresh() {
    if (isLoading) return;
    isLoading = true;
    const result = await attempt('dr');
    isLoading = false;
    error = result.error;
    if (result.data) status = { ...result.data, measuredAt: Date.now() - result.data.age_ms };
    draw();
  }

  function show({ isStale }) {
    isOverviewStale = isStale;
    draw();
  }
  return { element: card('Disaster recovery', null, body), refresh, show };
}
