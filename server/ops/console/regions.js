// A picture of this region, its peers and the links between them. It is no SVG, so that its text wraps on a phone.

import { h } from './dom.js';
import { bound, count, worst } from './format.js';

const DOTS_MAX = 9;

// A link's state describes the outgoing direction, so it does not show that the peer has stopped shipping.
const INCOMING_WARN_MS = 30_000;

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

const box = (kind, name, role, ...details) =>
  h(`div.region.${kind}`, {}, h('p.role', {}, role), h('p.name', {}, name), details.map((one) => h('p', {}, one)));

function arrows(links) {
  const level = worst(links.map((link) => link.level));
  const incoming = worst([level, links.some((link) => link.rpo_ms > INCOMING_WARN_MS) && 'warning']);
  return [
    h('p.figure', {}, `lag ${highest(links, 'lag')}`),
    h(`div.arrow.${level}`, { role: 'img', 'aria-label': 'to the peer' }),
    h(`p.state.${level}`, {}, links.find((link) => link.level === level)?.state),
    h(`div.arrow.incoming.${incoming}`, { role: 'img', 'aria-label': 'from the peer' }),
    h('p.figure', {}, `lag ${highest(links, 'rpo')}`),
  ];
}

function peerRow({ name, addresses }, tables) {
  const links = tables.flatMap((table) => table.links).filter((link) => link.peer === name);
  return [
    h('div.link', {}, links.length === 0 ? 'no table is replicated' : arrows(links)),
    box('peer', name, 'PEER', `${count(links.length, 'table')} linked`, addresses[0]),
  ];
}

export function regionsPicture({ region, nodes, peers, tables }) {
  const troubledFirst = nodes.toSorted((a, b) => (nodeLevel(a) === 'ok') - (nodeLevel(b) === 'ok'));
  const dots = troubledFirst.slice(0, DOTS_MAX).map((node) =>
    h(`span.dot.${nodeLevel(node)}`, { title: `n${node.node}: ${node.state}` }));
  const up = `${nodes.filter((node) => node.alive).length} of ${count(nodes.length, 'node')} up`;
  return h('div.regions', {},
    box('own', region, 'THIS REGION', up, dots),
    peers.length === 0
      ? h('p.no-peer', {}, 'No peer region. Add one with ', h('code', {}, 'tidemark peer add'))
      : h('div.peers', {}, peers.map((peer) => peerRow(peer, tables))));
}
