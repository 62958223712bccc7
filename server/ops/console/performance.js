// Why the region is slow: latency, CPU and disk per node, and the busiest tables, tablets and writers.

import { attempt } from './api.js';
import { answer, card, empty, failure, fill, findings, h, muted, table, tableLink } from './dom.js';
import { bytes, number } from './format.js';
import { writeRate } from './tables.js';

const BUSIEST_TABLES_MAX = 10;

const rounded = (value, digits = 2) => number(Number(value.toPrecision(digits)));
const time = (ms) => (ms < 1e3 ? `${rounded(ms)} ms` : `${rounded(ms / 1e3)} s`);
const percent = (ratio) => `${Math.round(ratio * 100)} %`;
const known = (value, format) => (value === null || value === undefined ? muted('unknown') : format(value));
const perSecond = (size) => `${bytes(Math.round(size))}/s`;
const name = (node) => h('strong', {}, `n${node}`);

export const loadAnswer = ({ load, isStale }, link) => answer('Why is it slow?', !isStale && load, link);

function latency(measured) {
  if (!measured) return muted('unknown');
  const { p50_ms, p99_ms, per_second, failed_per_second } = measured;
  if (p50_ms === null) return muted('none');
  const failures = failed_per_second > 0 && h('span.loss.danger', {}, `${rounded(failed_per_second)}/s fail, of`);
  return [`${time(p50_ms)} / ${time(p99_ms)}`, h('p.note', {}, failures, ` ${rounded(per_second, 3)}/s`)];
}

function latencyTable({ latencies, nodes }) {
  const row = (label, all) => [label, latency(all?.writes), latency(all?.reads), latency(all?.scans)];
  const responding = nodes.filter((node) => node.latencies).length;
  const total = responding === nodes.length ? 'All nodes' : `${responding} of ${nodes.length} nodes`;
  return table(['Received by', '>Writes', '>Reads', '>Scans and aggregates'],
    [row(h('strong', {}, total), latencies), ...nodes.map((node) => row(name(node.node), node.latencies))]);
}

function resourceRow({ node, usage, syncs }, status) {
  const { cpu_cores: used = null, cpu_limit_cores: limit = null, cpu_throttled_ratio: throttled } = usage ?? {};
  const total = status.disk_used_bytes + status.disk_free_bytes;
  const cpu = used === null || limit === null ? muted('unknown')
    : [h('progress', { value: used, max: limit }), `${used.toFixed(2)} of ${rounded(limit, 3)}`];
  return [
    name(node), cpu,
    used !== null && throttled === null ? muted('no limit') : known(throttled, percent),
    known(usage?.host_cpu_ratio, percent),
    latency(syncs),
    known(usage?.disk_operations_per_second, (rate) =>
      [`${rounded(rate, 3)}/s`, rate > 0 && h('p.note', {}, known(usage.disk_wait_ms, time), ' each')]),
    known(usage?.disk_read_bytes_per_second, perSecond),
    known(usage?.disk_written_bytes_per_second, perSecond),
    status.alive && total > 0
      ? [percent(status.disk_used_bytes / total), h('p.note', {}, `${bytes(status.disk_free_bytes)} free`)]
      : muted('unknown'),
  ];
}

function resourceTable({ load, nodes }) {
  const headings = ['Node', '>CPU cores', '>Throttled', '>Host CPU', '>Log sync p50 / p99', '>Disk operations',
    '>Disk reads', '>Disk writes', '>Disk full'];
  return table(headings, load.nodes.map((one) => resourceRow(one, nodes.find(({ node }) => node === one.node))));
}

function busiestTables(tables) {
  const written = tables.filter(({ activity }) => activity.rows_per_second > 0);
  written.sort((a, b) => b.activity.rows_per_second - a.activity.rows_per_second);
  const rows = written.slice(0, BUSIEST_TABLES_MAX)
    .map((one) => [tableLink(one.name), one.tablets, writeRate(one.activity)]);
  return rows.length ? table(['Table', '>Tablets', '>Writes'], rows) : empty('No write in the last minute.');
}

function tabletTable({ busiest_tablets, nodes }) {
  const silent = nodes.filter((node) => !node.latencies).map(({ node }) => `n${node}`);
  const rows = busiest_tablets.map((tablet) => [
    `tablet-${tablet.tablet}`, tableLink(tablet.table), tablet.leader ? `n${tablet.leader}` : muted('none'),
    rounded(tablet.rows_written_per_second, 3), rounded(tablet.reads_per_second, 3),
    tablet.write_ms === null ? muted('none') : time(tablet.write_ms),
  ]);
  return [
    silent.length > 0 && empty(`This lacks the requests that ${silent.join(', ')} served.`),
    rows.length ? table(['Tablet', 'Table', 'Leader', '>Rows written/s', '>Reads/s', '>Mean write'], rows)
      : empty('No request in the last minute.'),
  ];
}

function writerTable(writers) {
  const rows = writers.map((writer) => [
    writer.principal || muted('the nodes'), tableLink(writer.table),
    writer.row ? h('code.text', {}, writer.row) : muted('all'), rounded(writer.rows_written_per_second, 3),
  ]);
  return rows.length ? table(['Principal', 'Table', 'Row', '>Rows written/s'], rows)
    : empty('No write in the last minute.');
}

export function performancePage() {
  const writers = h('div', {});
  // Each denied request is audited, so the page asks only once for the rows of such a table.
  const denied = new Set();
  async function showWriters(principals) {
    const names = new Set(principals.slice(0, 3).map((writer) => writer.table).filter((one) => !denied.has(one)));
    const rows = [];
    for (const one of names) {
      const { data, error } = await attempt('busiest-rows', { table: one });
      if (error?.status === 403) denied.add(one);
      rows.push(...data?.rows ?? []);
    }
    fill(writers, writerTable([...principals, ...rows]));
  }
  const [top, causes, latencies, resources, tables, tablets] = Array.from({ length: 6 }, () => h('div', {}));
  async function refresh() {
    const { data, error } = await attempt('tables');
    fill(tables, error ? failure(error) : busiestTables(data.tables));
  }
  const bottlenecks = card('Likely causes', null, h('div.problems', {}, causes));
  function show(overview) {
    fill(top, loadAnswer(overview));
    fill(causes, findings('warning', overview.load.bottlenecks));
    bottlenecks.hidden = overview.load.bottlenecks.length === 0;
    fill(latencies, latencyTable(overview.load));
    fill(resources, resourceTable(overview));
    fill(tablets, tabletTable(overview.load));
    showWriters(overview.load.busiest_principals);
  }
  const element = h('div.page', {}, top, bottlenecks,
    card('Latency', muted('p50 / p99 of the last minute'), latencies),
    card('CPU and disk', muted('last minute'), resources), card('Busiest tables', muted('last minute'), tables),
    card('Busiest tablets', muted('last minute'), tablets), card('Busiest writers', muted('last minute'), writers));
  return { section: 'performance', element, refresh, show };
}
