// The nodes, the operations in progress, and the tablets.

import { attempt } from './api.js';
import { badge, card, choice, empty, failure, fill, findings, h, muted, table, tableLink } from './dom.js';
import { bytes, count, number } from './format.js';
import { nodeLevel } from './regions.js';

const PAGE_ROWS = 50;

const FILTERS = {
  All: () => true,
  'With a problem': (tablet) => tablet.error,
  'Moving or splitting': (tablet) => tablet.operation,
};

function nodeRow(node, catalogLeader) {
  const { waiting_for, incoming, replicas } = node.placement ?? {};
  const total = node.disk_used_bytes + node.disk_free_bytes;
  const notes = [node.error, waiting_for && `waiting for ${waiting_for}`].filter(Boolean);
  const disk = [h('progress', { value: node.disk_used_bytes, max: total }), `${bytes(node.disk_free_bytes)} free`];
  return [
    [h('strong', {}, `n${node.node}`), node.node === catalogLeader && muted(' catalog leader')],
    [badge(nodeLevel(node), node.state), notes.length > 0 && h('p.note', {}, notes.join('; '))],
    node.address,
    node.zone || muted('none'),
    node.version,
    [incoming > 0 && muted(`${incoming} incoming, `), replicas ?? 'unknown'],
    node.alive ? node.leaders : muted('unknown'),
    node.alive && total > 0 ? disk : muted('unknown'),
  ];
}

function tabletRow(tablet, silent) {
  const replica = (id) => {
    const kind = silent.has(id) ? '.silent' : id === tablet.leader ? '.leader' : '';
    return h(`span.replica${kind}`, { title: kind.slice(1) || 'follower' }, `n${id}`);
  };
  const key = (text, open) => (text ? h('code.row-key', { title: text }, text) : muted(open));
  const state = [
    tablet.operation && badge('busy', tablet.operation),
    tablet.error && h('p.loss.danger', {}, tablet.error),
    !tablet.operation && !tablet.error && badge('ok', 'healthy'),
  ];
  return [
    `tablet-${tablet.tablet}`, tableLink(tablet.table), key(tablet.start, 'first row'), key(tablet.end, 'last row'),
    tablet.replicas.map(replica), state, bytes(tablet.disk_bytes),
  ];
}

// Every word must be a tablet, a node, or part of a table's name.
function matches(tablet, words) {
  const names = [`tablet-${tablet.tablet}`, `${tablet.tablet}`, ...tablet.replicas.map((id) => `n${id}`)];
  return words.every((word) => names.includes(word) || tablet.table.includes(word));
}

export function nodesPage() {
  const [nodes, operations, list, pager] = [h('div', {}), h('div', {}), h('div', {}), h('div.pager', {})];
  let [result, silent, filter, first] = [{}, new Set(), FILTERS.All, 0];

  function drawTablets() {
    if (!result.data) {
      fill(pager);
      return fill(list, result.error ? failure(result.error) : empty('Loading…'));
    }
    const words = search.value.split(' ').filter(Boolean);
    const rank = (tablet) => (tablet.operation ? 0 : tablet.error ? 1 : 2);
    const selected = result.data.tablets.filter((tablet) => filter(tablet) && matches(tablet, words));
    selected.sort((a, b) => rank(a) - rank(b) || a.tablet - b.tablet);
    if (first >= selected.length) first = 0;
    const rows = selected.slice(first, first + PAGE_ROWS).map((tablet) => tabletRow(tablet, silent));
    const headings = ['Tablet', 'Table', 'From', 'To', 'Replicas', 'State', '>Data files'];
    fill(list, rows.length ? table(headings, rows) : empty('No tablet matches.'));
    const turn = (label, by, disabled) =>
      h('button', { type: 'button', disabled: disabled && '', click: () => goTo(first + by) }, label);
    return fill(pager, selected.length > PAGE_ROWS && [
      muted(`${number(first + 1)} to ${number(first + rows.length)} of ${count(selected.length, 'tablet')}`),
      turn('Previous', -PAGE_ROWS, first === 0),
      turn('Next', PAGE_ROWS, first + PAGE_ROWS >= selected.length),
    ]);
  }
  function goTo(row) {
    first = row;
    drawTablets();
  }
  const hint = 'Table, node or tablet';
  const search = h('input', { type: 'search', placeholder: hint, 'aria-label': hint, input: () => goTo(0) });
  const filters = choice(FILTERS, filter, (chosen) => {
    filter = chosen;
    goTo(0);
  });

  async function refresh() {
    const next = await attempt('tablets');
    // While the node does not respond, the last list stays, and the notice gives its age.
    if (!result.data || next.error?.status !== 0) result = next;
    drawTablets();
  }
  function show(overview) {
    const headings = ['Node', 'State', 'Address', 'Zone', 'Version', '>Replicas', '>Leaders', '>Disk'];
    fill(nodes, table(headings, overview.nodes.map((node) => nodeRow(node, overview.catalog_leader))),
      findings('danger', overview.problems.filter(({ kind }) => kind.startsWith('NODE_'))));
    fill(operations, findings('busy', overview.operations) || empty('No move, split, drain or sync is running.'));
    silent = new Set(overview.nodes.filter((node) => !node.alive).map((node) => node.node));
    drawTablets();
  }
  const element = h('div.page', {}, card('Nodes', null, nodes), card('In progress', null, operations),
    card('Tablets', [search, filters], list, pager));
  return { section: 'nodes', element, refresh, show };
}
