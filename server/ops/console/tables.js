// The tables with their families.

import { attempt } from './api.js';
import { card, empty, failure, fill, h, muted, table, tableLink } from './dom.js';
import { bytes, count, number } from './format.js';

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

function tableCard({ name, tablets, disk_bytes, peers, families }) {
  const facts = [
    count(tablets, 'tablet'),
    disk_bytes === null ? 'size unknown' : `${bytes(disk_bytes)} in data files`,
    peers.length ? `replicated with ${peers.join(', ')}` : 'not replicated',
  ];
  const browse = h('a', { href: tableLink(name).getAttribute('href') }, 'Browse rows');
  const headings = ['Family', 'Type', 'Layout', 'Compression', '>TTL', '>Versions'];
  return card(tableLink(name), [muted(facts.join(' · ')), browse], table(headings, families.map(familyRow)));
}

export function tablesPage() {
  const element = h('div.page.schemas', {}, empty('Loading…'));
  async function refresh() {
    const { data, error } = await attempt('tables');
    if (error) return fill(element, card('Tables', null, failure(error)));
    const tables = data.tables.toSorted((a, b) => a.name.localeCompare(b.name));
    return fill(element, tables.length ? tables.map(tableCard) : empty('This region has no tables.'));
  }
  return { section: 'tables', element, refresh };
}
