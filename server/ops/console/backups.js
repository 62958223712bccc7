// The last complete backup of each table: the same as `tidemark cluster status --backups`.

import { attempt } from './api.js';
import { answer, badge, card, empty, failure, fill, h, muted, table, tableLink } from './dom.js';
import { duration } from './format.js';

// The node reuses a survey for 5 s, and takes up to 6 s for a new one while a region does not respond.
const AGE_MAX_MS = 20_000;
const LEVELS = { recent: 'ok', overdue: 'danger', lost: 'danger', never: 'danger' };

function row({ table: name, state, age_ms, backup, location, region, unknown_regions }, levels) {
  const silent = unknown_regions.length > 0 && h('p.note', {}, `No answer from ${unknown_regions.join(', ')}`);
  return [
    tableLink(name), [badge(levels[state] ?? 'unknown', state), silent],
    age_ms === null ? muted('none known') : duration(age_ms), region, h('code', {}, backup), h('code', {}, location),
  ];
}

// The one-line answer and the list of tables, which both follow one survey.
export function backupViews(link) {
  const [top, list] = [h('div.fill', {}), h('div', {})];
  let survey, error, isLoading = false, isOverviewStale = false;

  function draw() {
    const isCurrent = survey && !isOverviewStale && !error && Date.now() - survey.measuredAt <= AGE_MAX_MS;
    fill(top, answer('Am I backed up?', isCurrent && survey, link));
    const levels = survey?.level === 'excused' ? { ...LEVELS, never: 'excused' } : LEVELS;
    const rows = survey?.tables.map((one) => row(one, isCurrent ? levels : {})) ?? [];
    if (!survey) return fill(list, error ? failure(error) : empty('Loading…'));
    return fill(list, error && error.status !== 0 && failure(error), rows.length
      ? table(['Table', 'State', '>Age of its data', 'Taken in', 'Backup', 'Location'], rows)
      : empty('No table is known.'));
  }

  async function load() {
    isLoading = true;
    const result = await attempt('backups');
    isLoading = false;
    error = result.error;
    if (result.data) survey = { ...result.data, measuredAt: Date.now() - result.data.age_ms };
    draw();
  }

  // It returns at once, because the survey may wait for a peer.
  function refresh() {
    if (!isLoading) load();
  }

  function show({ isStale }) {
    isOverviewStale = isStale;
    draw();
  }
  return { top, list, refresh, show };
}

export function backupsPage() {
  const { top, list, refresh, show } = backupViews();
  const help = h('p.muted', {}, 'Take a backup with ', h('code', {}, 'tidemark backup create TABLE --to URL'),
    '. The nodes do not look into the store: to find removed or damaged files, run ',
    h('code', {}, 'tidemark backup verify --from URL'), '.');
  const element = h('div.page', {}, top, card('Last complete backup', muted('overdue after 36 h'), list), help);
  return { section: 'backups', element, refresh, show };
}
