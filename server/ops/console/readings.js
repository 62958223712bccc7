// One table: pick a row by prefix, see its newest cells, and plot a column. It reads only when the operator asks.
//
// The address holds what is shown: `table`, `row`, `column`, `range` and `until`.

import { get } from './api.js';
import { columnName, drawChart, fetchChart, isNumber } from './chart.js';
import { badge, card, choice, empty, failure, fill, h, table } from './dom.js';
import { time } from './format.js';

const SPANS = { '5 min': 3e5, '1 h': 36e5, '24 h': 864e5, '7 d': 7 * 864e5, '30 d': 30 * 864e5, '1 y': 365 * 864e5 };
const rangeName = (label) => label.replace(' ', '');
const TYPING_PAUSE_MS = 250;
const STALE = {
  behind: 'This region has not caught up with its peers, so recent writes may be missing.',
  incomplete: 'The copy in this region is incomplete, so rows may be missing.',
};

// Shows the result of `request`, which `draw` puts into `body`, or its error. A response that a later request has
// overtaken is ignored.
function panel(body, request, draw) {
  const notice = h('div', {});
  const element = h('div', {}, notice, body);
  let latest = 0;
  let data;

  async function load() {
    const own = ++latest;
    element.classList.add('loading');
    const result = await request().then((value) => ({ value }), (error) => ({ error }));
    if (own !== latest) return undefined;
    element.classList.remove('loading');
    data = result.value;
    body.hidden = !data;
    fill(notice, result.error && failure(result.error),
      data?.stale && h('p.note', {}, badge('warning', data.stale), ` ${STALE[data.stale]}`));
    redraw();
    return data;
  }
  function redraw() {
    if (data) draw(data);
  }
  return { element, load, redraw };
}

// A text box that calls `search` after a pause in typing, and `submit` on Enter.
function searchBox(id, hint, search, submit = search) {
  let typing;
  const input = () => {
    clearTimeout(typing);
    typing = setTimeout(search, TYPING_PAUSE_MS);
  };
  const keydown = ({ key, isComposing }) => {
    if (key !== 'Enter' || isComposing) return;
    clearTimeout(typing);
    submit();
  };
  return h('input', { id, placeholder: hint, 'aria-label': hint, autocapitalize: 'off', input, keydown });
}

// The list of rows is one stop for Tab, and the arrow keys move within it.
function moveFocus(event) {
  const sibling = { ArrowDown: 'nextElementSibling', ArrowUp: 'previousElementSibling' }[event.key];
  if (!sibling) return;
  event.preventDefault();
  event.target[sibling]?.focus();
}

function keyList({ rows, more }, current, choose) {
  const stop = rows.includes(current) ? current : rows[0];
  const pick = (key) => h('button.pick', {
    'data-key': key, title: key, tabindex: key === stop ? 0 : -1, 'aria-pressed': String(key === current),
    click: () => choose(key), keydown: moveFocus,
  }, key);
  return [
    rows.map(pick),
    more && empty('Type a longer prefix for more.'),
    rows.length === 0 && empty('No row has this prefix.'),
  ];
}

function cellTable({ cells, more }, current, choose) {
  const rows = cells.map((cell) => {
    const name = columnName(cell);
    return [
      h('button.pick', { type: 'button', 'aria-pressed': String(name === current), click: () => choose(name) }, name),
      cell.type, h(isNumber(cell) ? 'code.number' : 'code.text', {}, cell.value), time(cell.micros / 1e3),
    ];
  });
  return [
    rows.length ? table(['Column', 'Type', 'Value', '>Time (UTC)'], rows) : empty('No cells.'),
    more && empty(`These are the first ${rows.length} columns. Type a column prefix for others.`),
  ];
}

export function readingsPage(address) {
  const name = address.get('table') ?? '';
  const range = Object.keys(SPANS).find((label) => rangeName(label) === address.get('range')) ?? '1 h';
  let spanMs = SPANS[range];
  address.set('range', rangeName(range));
  // A response may arrive after the operator has left the page.
  let shownHash = location.hash;

  // A default completes the current entry of the browser's history. The operator's choice adds one, for Back.
  function assume(parameter, value) {
    address.set(parameter, value);
    if (location.hash === shownHash) history.replaceState(null, '', `#/table?${address}`);
    shownHash = `#/table?${address}`;
  }
  function choose(parameter, value) {
    if (value) address.set(parameter, value);
    else address.delete(parameter);
    shownHash = `#/table?${address}`;
    if (location.hash !== shownHash) history.pushState(null, '', shownHash);
    loadRow();
  }

  const keyButtons = h('div.keys', {});
  const keys = panel(keyButtons, () => get('rows', { table: name, prefix: prefix.value }),
    (data) => fill(keyButtons, keyList(data, address.get('row'), (key) => choose('row', key))));
  async function loadKeys() {
    const data = await keys.load();
    if (address.has('row') || !data?.rows.length) return;
    assume('row', data.rows[0]);
    loadRow();
  }
  async function openMatch() {
    const rows = (await keys.load())?.rows ?? [];
    if (rows.length === 1 || rows[0] === prefix.value) choose('row', rows[0]);
  }

  const cellRows = h('div', {});
  const requestCells = () => get('row', { table: name, row: address.get('row'), columns: columnPrefix.value });
  const cells = panel(cellRows, requestCells, (data) => {
    const current = address.get('column');
    fill(cellRows, cellTable(data, current, (column) => choose('column', column)));
    const names = new Set([...data.cells.map(columnName), current].filter(Boolean));
    fill(metric, [...names].map((column) => h('option', { 'data-key': column, value: column }, column)));
    metric.value = current;
  });

  const heading = h('figcaption', {});
  const frame = h('div', {}, empty('Select a row.'));
  const requestChart = () => fetchChart({
    table: name, row: address.get('row'), column: address.get('column'), spanMs,
    untilMs: until.value ? Date.parse(`${until.value}Z`) : undefined,
  });
  const chart = panel(h('figure', {}, heading, frame), requestChart, (data) => drawChart(heading, frame, data));

  async function loadRow() {
    if (!address.has('row')) return;
    title.textContent = address.get('row');
    keys.redraw();
    cells.load();
    const data = await chart.load();
    if (data?.newest) assume('column', columnName(data.newest));
    cells.redraw();
  }
  function reload() {
    loadKeys();
    loadRow();
  }

  const title = h('code.selected-row', {});
  const prefix = searchBox('prefix', 'Row key prefix', loadKeys, openMatch);
  const columnPrefix = searchBox('columns', 'Column prefix', () => address.has('row') && cells.load());
  const metric = h('select', { 'aria-label': 'Column', change: () => choose('column', metric.value) });
  const until = h('input', {
    type: 'datetime-local', title: 'Empty: the newest reading', value: address.get('until') ?? '',
    change: () => choose('until', until.value),
  });
  const spans = choice(SPANS, spanMs, (ms, label) => {
    spanMs = ms;
    choose('range', rangeName(label));
  });
  const reloadButton = h('button', { type: 'button', click: reload }, 'Reload');
  const tools = [metric, spans, h('label.muted', {}, 'until (UTC) ', until)];
  const element = h('div.page.browser', {},
    card(name, reloadButton, h('div.picker', {}, prefix, keys.element)),
    h('div.page', {},
      card(title, tools, h('div.readings', {}, chart.element)),
      card('Newest cells', columnPrefix, cells.element)));
  reload();

  // The plot needs its width, which is known only once the page is attached.
  let width = 0;
  new ResizeObserver(([{ contentRect }]) => {
    if (contentRect.width !== width) requestAnimationFrame(chart.redraw);
    width = contentRect.width;
  }).observe(frame);
  return { section: 'tables', readsCells: true, element };
}
