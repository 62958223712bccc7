// The readings of one column of a row: which time range to fetch, and how to draw it.

import { get } from './api.js';
import { badge, empty, fill, h, muted } from './dom.js';
import { age, count, duration, precise, time } from './format.js';
import { STEPS, plot } from './plot.js';

// Readings that all lie in this last part of the range would be squeezed against the right edge.
const ZOOM_SHARE = 0.25;
const OLD_MS = 36e5;

export const columnName = (cell) => `${cell.family}:${cell.qualifier}`;
export const isNumber = (cell) => cell.type === 'float64' || cell.type === 'int64';

// The newest cell of the column. If the row lacks that column, the newest cell of its first column with numbers.
async function newestCell(table, row, column) {
  if (column) {
    const { cells } = await get('row', { table, row, columns: column });
    const cell = cells.find((one) => columnName(one) === column);
    if (cell) return cell;
  }
  const { cells } = await get('row', { table, row });
  return cells.find(isNumber) ?? cells[0];
}

// Without `untilMs`, the range ends at the newest reading, so that a device that has gone silent still shows its data.
export async function fetchChart({ table, row, column, spanMs, untilMs }) {
  const newest = await newestCell(table, row, column);
  if (!newest) return {};
  const { family, qualifier } = newest;
  const end = untilMs === undefined ? newest.micros + 1 : untilMs * 1e3;
  const wholeStart = end - spanMs * 1e3;
  let start = wholeStart;
  for (;;) {
    const readings = await get('readings', { table, row, family, qualifier, start, end });
    const first = readings.buckets[0]?.first_micros ?? readings.buckets[0]?.micros ?? start;
    if (end - first >= ZOOM_SHARE * (end - start) || end - first < 1e6) {
      return { ...readings, newest, start, end, isZoomed: start !== wholeStart, loadedAt: Date.now() };
    }
    // A shorter axis needs shorter buckets.
    start = first;
  }
}

// A bucket is drawn where its readings are, which may be a small part of it.
const middle = ({ micros, first_micros, last_micros }) => ((first_micros ?? micros) + (last_micros ?? micros)) / 2e3;

// The longest pause that the line bridges. Readings can be rarer than buckets, and then their usual pause counts.
function longestPause(points, readings, step) {
  const pauses = points.slice(1).map((point, index) => point.at - points[index].at).sort((a, b) => a - b);
  const isSparse = readings < 2 * points.length && pauses.length >= 3;
  return isSparse ? 3 * pauses[Math.floor((pauses.length - 1) / 2)] : 2 * step;
}

function freshness({ newest, loadedAt }) {
  const ms = loadedAt - newest.micros / 1e3;
  return h('p.freshness', {}, ms > OLD_MS && [badge('warning', `no reading for ${age(ms)}`), ' '],
    muted(`The newest reading is from ${time(newest.micros / 1e3)}. Loaded at ${time(loadedAt)} UTC.`));
}

// Draws the result of `fetchChart`: the words into `heading`, and the plot into `frame`.
export function drawChart(heading, frame, chart) {
  const { newest, buckets, bucket_micros, start, end, isZoomed } = chart;
  if (!newest || buckets.length === 0) {
    fill(heading, newest && freshness(chart));
    fill(frame, empty(newest ? 'No readings in this time range.' : 'This row does not exist.'));
    return;
  }
  const numeric = buckets.filter((bucket) => bucket.mean !== null);
  const points = numeric.length
    ? numeric.map((bucket) => ({ at: middle(bucket), value: bucket.mean, low: bucket.min, high: bucket.max }))
    : buckets.map((bucket) => ({ at: middle(bucket), value: bucket.cells }));
  const name = columnName(newest);
  const step = bucket_micros / 1e3;
  const readings = buckets.reduce((sum, bucket) => sum + bucket.cells, 0);
  const skipped = buckets.length - points.length;
  const caption = [
    `${count(readings, 'reading')} from ${time(start / 1e3)} to ${time(end / 1e3)}.`,
    isZoomed && 'None earlier in this range.',
    numeric.length ? `Mean, minimum and maximum per ${duration(step)}.` : `Not numbers: cells per ${duration(step)}.`,
    skipped > 0 && `Not drawn: ${count(skipped, 'bucket')} without a finite mean.`,
  ];
  fill(heading, h('p', {}, h('strong', {}, name), muted(` ${caption.filter(Boolean).join(' ')}`)), freshness(chart));
  plot(frame, {
    series: [{ name: numeric.length ? 'mean' : 'cells', colour: 'colour-0', points }],
    start: start / 1e3, end: end / 1e3, gap: longestPause(points, readings, step),
    format: precise, steps: STEPS.decimal, floor: numeric.length ? 0 : 4,
    height: 280, label: `Readings of ${name}`,
  });
}
