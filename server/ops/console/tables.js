// The tables with their families, their write rate and their recent rejections.

import { attempt } from './api.js';
import { badge, card, empty, failure, fill, h, keyed, muted, table, tableLink } from './dom.js';
import { bytes, count, duration, number } from './format.js';

const COLUMN_TYPES_MAX = 8;

// In the largest unit that states it exactly.
function ttl(ms) {
  const units = [[864e5, 'd'], [36e5, 'h'], [6e4, 'min'], [1e3, 's'], [1, 'ms']];
  const [size, unit] = units.find(([length]) => ms % length === 0);
  return `${number(ms / size)} ${unit}`;
}

function familyRow(family) {
  const types = family.column_types.map(({ qualifier, type }) => `${qualifier}: ${type}`);
  const more = types.length > COLUMN_TYPES_MAX ? ` and ${types.length - COLUMN_TYPES_MAX} more` : '';
  return [
    h('code', {}, family.name),
    [family.type, types.length > 0 && h('p.note', {}, types.slice(0, COLUMN_TYPES_MAX).join(', '), more)],
    family.layout,
    family.compression,
    family.ttl_ms === null ? muted('none') : ttl(family.ttl_ms),
    family.max_versions ?? muted('all'),
  ];
}

function rejectionsTable(rejections) {
  const rows = rejections.map(({ reason, column, count: rejected, age_ms }) =>
    [badge('warning', reason), column && h('code', {}, column), number(rejected), `${duration(age_ms)} ago`]);
  return rows.length > 0 && table(['Rejected in the last hour', 'Column', '>Rows', '>Last'], rows);
}

// A node that does not respond may be taking writes, so the figures are then lower bounds.
export function writeRate({ rows_per_second, is_complete }) {
  if (rows_per_second === 0) return is_complete ? 'no writes in the last minute' : 'write rate unknown';
  return `${is_complete ? '' : 'at least '}${number(Number(rows_per_second.toPrecision(2)))} rows/s`;
}

function tableCard({ name, tablets, disk_bytes, activity, peers, families }) {
  const facts = [
    writeRate(activity),
    count(tablets, 'tablet'),
    disk_bytes === null ? 'size unknown' : `${bytes(disk_bytes)} in files, ${bytes(activity.memory_bytes)} in memory`,
    peers.length ? `replicated with ${peers.join(', ')}` : 'not replicated',
  ];
  const browse = h('a', { href: tableLink(name).getAttribute('href') }, 'Browse rows');
  const headings = ['Family', 'Type', 'Layout', 'Compression', '>TTL', '>Versions'];
  return keyed(name, card(tableLink(name), [muted(facts.join(' · ')), browse],
    table(headings, families.map(familyRow)), rejectionsTable(activity.rejections)));
}

export function tablesPage() {
  const element = h('div.page.schemas', {}, empty('Loading…'));
  let hasLoaded = false;
  async function refresh() {
    const { data, error } = await attempt('tables');
    // While the node does not respond, the last list stays, and the notice gives its age.
    if (error?.status === 0 && hasLoaded) return undefined;
    if (error) return fill(element, card('Tables', null, failure(error)));
    hasLoaded = true;
    const tables = data.tables.toSorted((a, b) => a.name.localeCompare(b.name));
    return fill(element, tables.length ? tables.map(tableCard) : empty('This region has no tables.'));
  }
  return { section: 'tables', element, refresh };
}
