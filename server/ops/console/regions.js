// A picture of this region, its peers and the links between them.

import { svg } from './dom.js';
import { bound, count, worst } from './format.js';

const [WIDTH, BOX_WIDTH, BOX_HEIGHT, ROW_HEIGHT] = [560, 164, 104, 120];
const DOTS_MAX = 9;

// A link's state describes the outgoing direction, so it does not show that the peer has stopped shipping.
const INCOMING_WARN_MS = 30_000;

const shorten = (text, length) => (text.length > length ? `${text.slice(0, length - 1)}…` : text);

export const nodeLevel = (node) => {
  if (!node.alive) return 'danger';
  return node.error || node.state !== 'live' ? 'warning' : 'ok';
};

// The worst value of all links; undefined if one is unknown.
function highest(links, field) {
  const values = links.map((link) => link[`${field}_ms`]);
  const ms = values.includes(undefined) ? undefined : Math.max(...values);
  return bound(ms, links.every((link) => link[`${field}_exact`]));
}

function arrow(level, from, to, y) {
  const back = to > from ? to - 9 : to + 9;
  return svg(`g.arrow.${level}`, {},
    svg('line', { x1: from, x2: back, y1: y, y2: y }),
    svg('polygon', { points: `${to},${y} ${back},${y - 5} ${back},${y + 5}` }));
}

function box(kind, x, y, height, name, role, ...details) {
  return svg(`g.region.${kind}`, { transform: `translate(${x} ${y})` },
    svg('title', {}, name),
    svg('rect', { width: BOX_WIDTH, height, rx: 10 }),
    svg('text.role', { x: 16, y: 24 }, role),
    svg('text.name', { x: 16, y: 46 }, shorten(name, 14)),
    details);
}

function peerRow({ name, addresses }, index, tables) {
  const links = tables.flatMap((table) => table.links).filter((link) => link.peer === name);
  const level = worst(links.map((link) => link.level));
  const [y, from, to] = [index * ROW_HEIGHT + 1, BOX_WIDTH + 10, WIDTH - BOX_WIDTH - 10];
  const label = (offset, text, kind = '') =>
    svg(`text${kind}`, { x: WIDTH / 2, y: y + offset, 'text-anchor': 'middle' }, text);
  const state = links.find((link) => link.level === level)?.state;
  return [
    box('peer', WIDTH - BOX_WIDTH - 1, y, BOX_HEIGHT, name, 'PEER',
      svg('text', { x: 16, y: 68 }, `${count(links.length, 'table')} linked`),
      svg('text', { x: 16, y: 87 }, shorten(addresses[0] ?? '', 21))),
    links.length === 0 ? label(56, 'no table is replicated') : [
      label(22, `lag ${highest(links, 'lag')}`, '.figure'),
      arrow(level, from, to, y + 32),
      label(56, state, `.state.${level}`),
      arrow(worst([level, links.some((link) => link.rpo_ms > INCOMING_WARN_MS) && 'warning']), to, from, y + 72),
      label(92, `lag ${highest(links, 'rpo')}`, '.figure'),
    ],
  ];
}

export function regionsPicture({ region, nodes, peers, tables }) {
  const height = (Math.max(peers.length, 1) - 1) * ROW_HEIGHT + BOX_HEIGHT;
  const troubledFirst = nodes.toSorted((a, b) => (nodeLevel(a) === 'ok') - (nodeLevel(b) === 'ok'));
  const dots = troubledFirst.slice(0, DOTS_MAX).map((node, index) =>
    svg(`circle.${nodeLevel(node)}`, { cx: 21 + index * 15, cy: 84, r: 5 },
      svg('title', {}, `n${node.node}: ${node.state}`)));
  const up = `${nodes.filter((node) => node.alive).length} of ${count(nodes.length, 'node')} up`;
  return svg('svg.regions', { viewBox: `0 0 ${WIDTH} ${height + 2}`, role: 'img', 'aria-label': 'Regions and links' },
    box('own', 1, 1, height, region, 'THIS REGION', svg('text', { x: 16, y: 68 }, up), dots),
    peers.map((peer, index) => peerRow(peer, index, tables)),
    peers.length === 0 && svg('text', { x: BOX_WIDTH + 28, y: 57 }, 'No peer region. Add one with: tidemark peer add'));
}
