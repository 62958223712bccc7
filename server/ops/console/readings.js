// One table: pick a row by prefix, see its newest cells, and plot a column. It reads only when the operator asks.

import { attempt } from './api.js';
import { badge, card, choice, empty, failure, fill, h, muted, table } from './dom.js';
import { count, duration, number, time } from './format.js';
import { STEPS, plot } from './plot.js';

const SPANS = { '5 min': 3e5, '1 h': 36e5, '24 h': 864e5, '7 d': 7 * 864e5, '30 d': 30 * 864e5, '1 y': 365 * 864e5 };
const TYPING_PAUSE_MS = 250;
const STALE = {
  behind: 'This region has not caught up with its peers, so recent writes may be missing.',
  incomplete: 'The copy in this region is incomplete, so rows may be missing.',
};

// Returns a function that fetches into `parent`, and ignores a response that a later request has overtaken.
function loader(parent, name, draw) {
  let latest = 0;
  return async (parameters) => {
    const own = ++latest;
    parent.classList.add('loading');
    const { data, error } = await attempt(name, parameters);
    if (own !== latest) return;
    parent.classList.remove('loading');
    if (error) return parent.replaceChildren(failure(error));
    draw(data, parameters);
    if (data.stale) parent.prepend(h('p.note', {}, badge('warning', data.stale), ` ${STALE[data.stale]}`));
  };
}

function drawReadings(parent, { buckets, bucket_micros }, { family, qualifier, start, end }) {
  const numeric = buckets.filter((bucket) => bucket.mean !== null);
  if (buckets.length === 0) return parent.replaceChildren(empty('No readings in this time range.'));
  const points = numeric.length
    ? numeric.map(({ micros, mean, min, max }) => ({ at: micros / 1e3, value: mean, low: min, high: max }))
    : buckets.map(({ micros, cells }) => ({ at: micros / 1e3, value: cells }));
  const [name, step] = [`${family}:${qualifier}`, bucket_micros / 1e3];
  // Readings can be rarer than buckets, so only an unusually long pause breaks the line.
  const pauses = points.slice(1).map((point, index) => point.at - points[index].at).sort((a, b) => a - b);
  const gap = 3 * (pauses[Math.floor((pauses.length - 1) / 2)] ?? step);
  const skipped = buckets.length - points.length;
  // A new row's readings would otherwise be squeezed against the right edge.
  const isNew = points.length > 1 && skipped === 0 && points[0].at * 1e3 > start + 0.75 * (end - start);
  const caption = [
    `${count(buckets.reduce((sum, bucket) => sum + bucket.cells, 0), 'reading')}.`,
    numeric.length ? `Mean, minimum and maximum per ${duration(step)}.` : `Not numbers: cells per ${duration(step)}.`,
    isNew ? 'None earlier in this range.' : '',
    skipped > 0 ? `Not drawn: ${count(skipped, 'bucket')} without a finite mean.` : '',
  ];
  const frame = h('div', {});
  const heading = h('figcaption', {}, h('strong', {}, name), muted(` ${caption.join(' ')}`));
  parent.replaceChildren(h('figure', {}, heading, frame));
  return plot(frame, {
    series: [{ name: numeric.length ? 'mean' : 'cells', colour: 'colour-0', points }],
    start: isNew ? points[0].at : start / 1e3, end: end / 1e3, gap,
    format: number, steps: STEPS.decimal, floor: numeric.length ? 0 : 4,
    height: 280, label: `Readings of ${name}`,
  });
}

export function readingsPage(parameters) {
  const name = parameters.get('table') ?? '';
  const [keys, cells, figure] = [h('div.keys', {}), h('div', {}), h('div', {}, empty('Select a row.'))];
  const title = h('code.selected-row', {});
  let [row, column, span, typing, redraw] = [parameters.get('row'), null, SPANS['1 h']];

  const loadReadings = loader(figure, 'readings', (data, request) => {
    redraw = () => figure.querySelector('figure') && drawReadings(figure, data, request);
    drawReadings(figure, data, request);
  });
  function showColumn() {
    if (!column) return;
    // By default the range ends at the newest reading, so that a device that has gone silent still shows its data.
    const end = until.value ? Date.parse(`${until.value}Z`) * 1e3 : column.micros + 1;
    const { family, qualifier } = column;
    loadReadings({ table: name, row, family, qualifier, start: end - span * 1e3, end });
  }

  const loadRow = loader(cells, 'row', (data) => {
    const isCurrent = (cell) => cell.family === column?.family && cell.qualifier === column?.qualifier;
    const isNumber = (cell) => cell.type === 'float64' || cell.type === 'int64';
    const select = (selected) => {
      column = selected;
      const rows = data.cells.map((cell) => [
        h('button.pick', { type: 'button', 'aria-pressed': String(cell === column), click: () => select(cell) },
          `${cell.family}:${cell.qualifier}`),
        cell.type, h('code', {}, cell.value), time(cell.micros / 1e3),
      ]);
      cells.replaceChildren(rows.length ? table(['Column', 'Type', 'Value', '>Time (UTC)'], rows) : empty('No cells.'));
      if (data.more) cells.append(empty(`Only the first ${rows.length} columns are shown.`));
      if (!column) fill(figure, empty('This row does not exist.'));
      showColumn();
    };
    select(data.cells.find(isCurrent) ?? data.cells.find(isNumber) ?? data.cells[0]);
  });
  function showRow(key) {
    row = key;
    title.textContent = key;
    fill(figure, empty('No readings loaded.'));
    fill(cells);
    for (const pick of keys.querySelectorAll('button')) pick.setAttribute('aria-pressed', pick.textContent === key);
    if (element.isConnected) history.replaceState(null, '', `#/table?${new URLSearchParams({ table: name, row })}`);
    loadRow({ table: name, row });
  }

  const loadKeys = loader(keys, 'rows', ({ rows, more }) => {
    keys.replaceChildren(...rows.map((key) =>
      h('button.pick', { title: key, 'aria-pressed': String(key === row), click: () => showRow(key) }, key)));
    if (more) keys.append(empty('Type a longer prefix for more.'));
    if (rows.length === 0) keys.append(empty('No row has this prefix.'));
    if (row === null && rows.length) showRow(rows[0]);
  });
  const input = () => {
    clearTimeout(typing);
    typing = setTimeout(() => loadKeys({ table: name, prefix: prefix.value }), TYPING_PAUSE_MS);
  };
  const prefix = h('input', { id: 'prefix', placeholder: 'Row key prefix', 'aria-label': 'Row key prefix', input });
  const until = h('input', { type: 'datetime-local', title: 'Empty: the newest reading', change: showColumn });
  const spans = choice(SPANS, span, (chosen) => {
    span = chosen;
    showColumn();
  });
  const reload = h('button', { type: 'button', click: () => row !== null && loadRow({ table: name, row }) }, 'Reload');

  const element = h('div.page.browser', {},
    card(name, null, h('div.picker', {}, prefix, keys)),
    h('div.page', {},
      card(title, [spans, h('label.muted', {}, 'until (UTC) ', until), reload], h('div.readings', {}, figure)),
      card('Newest cells', null, cells)));
  loadKeys({ table: name, prefix: '' });
  if (row !== null) showRow(row);

  // The plot needs its width, which is known only once the page is attached.
  let width = 0;
  new ResizeObserver(([{ contentRect }]) => {
    if (contentRect.width !== width) requestAnimationFrame(() => redraw?.());
    width = contentRect.width;
  }).observe(figure);
  return { section: 'tables', readsCells: true, element };
}
