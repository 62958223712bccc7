// A time plot in SVG. A line is broken where data is missing, so that a gap never looks like a measurement.

import { fill, h, svg } from './dom.js';
import { time } from './format.js';

const MARGIN = { top: 10, right: 14, bottom: 24, left: 62 };
// In pixels, and about half a fingertip.
const TIP_REACH = 16;
const TIME_STEPS = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10800, 21600, 43200, 86400]
  .map((seconds) => seconds * 1e3);

function decimalStep(least) {
  const power = 10 ** Math.floor(Math.log10(least));
  return [1, 2, 5, 10].map((factor) => factor * power).find((step) => step >= least) ?? least;
}

// Each returns a round distance between ticks that is at least `least`.
export const STEPS = {
  decimal: decimalStep,
  bytes: (least) => 2 ** Math.ceil(Math.log2(least)),
  duration: (least) =>
    least < 1e3 ? decimalStep(least) : TIME_STEPS.find((step) => step >= least) ?? decimalStep(least / 864e5) * 864e5,
};

// Bounded, because a step can be too small to change a large value.
function multiples(step, from, to) {
  const first = Math.ceil(from / step - 1e-9);
  const all = Array.from({ length: 24 }, (_, index) => (first + index) * step + 0);
  return all.filter((value) => value <= to + step * 1e-9);
}

function runs(points, gap) {
  const all = [];
  points.forEach((point, index) => {
    if (index === 0 || point.at - points[index - 1].at > gap) all.push([]);
    all.at(-1).push(point);
  });
  return all;
}

function valueAxis({ series, floor, steps }) {
  const values = series.flatMap(({ points }) => points.flatMap((p) => [p.low ?? p.value, p.high ?? p.value]));
  let [low, high] = floor ? [0, Math.max(floor, ...values)] : [Math.min(...values), Math.max(...values)];
  const padding = Math.abs(high) / 100 || 1;
  if (high - low <= Math.abs(high) * 1e-12) [low, high] = [low - padding, high + padding];
  const step = steps(high / 4 - low / 4);
  return { low: Math.floor(low / step) * step, high: Math.ceil(high / step) * step, step };
}

function timeLabel(at, step) {
  const [date, clock] = time(at).split(' ');
  if (step >= 864e5) return step >= 30 * 864e5 ? date : date.slice(5);
  return clock === '00:00:00' ? date.slice(5) : clock.slice(0, step < 6e4 ? 8 : 5);
}

function line({ points, colour }, gap, x, y) {
  const path = (run, value) => run.map((point) => `${x(point.at).toFixed(1)},${y(value(point)).toFixed(1)}`);
  return svg(`g.series.${colour}`, {}, runs(points, gap).map((run) => {
    const band = () => [...path(run, (point) => point.high), ...path(run, (point) => point.low).reverse()];
    return [
      run[0].low !== undefined && svg('polygon.band', { points: band().join(' ') }),
      svg('polyline', { points: path(run, (point) => point.value).join(' ') }),
      run.length === 1 && svg('circle', { cx: x(run[0].at), cy: y(run[0].value), r: 2.5 }),
    ];
  }));
}

// Where the pointer is over each plot, so that its tip outlasts a refresh.
const pointers = new WeakMap();

// The values nearest to the position `left`.
function nearest({ series, gap }, format, x, left) {
  const distance = (point) => Math.abs(x(point.at) - left);
  return series.filter(({ points }) => points.length).map(({ name, points }) => {
    const point = points.reduce((best, other) => (distance(other) < distance(best) ? other : best));
    const range = point.low < point.high ? ` (${format(point.low)} to ${format(point.high)})` : '';
    const isNear = distance(point) <= Math.max(TIP_REACH, x(gap) - x(0));
    return isNear && h('div', {}, `${time(point.at)}  ${name}: `, h('strong', {}, format(point.value)), range);
  });
}

// Shows `picture`, with a tip of the lines that `describe` returns for the pointer's position.
function inspect(parent, picture, describe) {
  function showTip() {
    const tip = parent.querySelector('.tip');
    const left = pointers.get(parent);
    fill(tip, left !== undefined && describe(left));
    tip.classList.toggle('left', left > parent.clientWidth / 2);
  }
  function point(event) {
    pointers.set(parent, event.clientX - parent.getBoundingClientRect().left);
    showTip();
  }
  // A finger leaves as soon as it is lifted, which is when the tip is read.
  function pointerleave({ pointerType }) {
    if (pointerType !== 'touch') pointers.delete(parent);
    showTip();
  }
  fill(parent, h('div.plot', { pointerdown: point, pointermove: point, pointerleave }, picture, h('div.tip', {})));
  showTip();
}

// Draws into `parent`, at its width. Times are in milliseconds since the Unix epoch.
//   series: [{ name, colour, points: [{ at, value, low?, high? }] }]
//   format(value, resolution): the text of a value
//   gap: points that are further apart are not joined
//   floor: if set, the axis starts at 0 and reaches at least this
//   spans: [{ from, to, kind }], shaded
export function plot(parent, options) {
  const { series, start, end, gap, format, height, label, spans = [] } = options;
  const [width, axis] = [Math.max(parent.clientWidth, 240), valueAxis(options)];
  const ticks = multiples(axis.step, axis.low, axis.high);
  const left = Math.max(MARGIN.left, ...ticks.map((value) => format(value, axis.step).length * 6.5 + 12));
  const [right, bottom] = [width - MARGIN.right, height - MARGIN.bottom];
  const x = (at) => left + ((at - start) / (end - start)) * (right - left);
  const inside = (at) => x(Math.min(Math.max(at, start), end));
  const share = (value) => (Math.min(Math.max(value, axis.low), axis.high) - axis.low) / (axis.high - axis.low);
  const y = (value) => bottom - (share(value) || 0) * (bottom - MARGIN.top);
  const timeStep = STEPS.duration(Math.max(1e3, ((end - start) * 80) / (right - left)));

  const picture = svg('svg', { width, height, role: 'img', 'aria-label': label },
    spans.map(({ from, to, kind }) => svg(`rect.span.${kind}`,
      { x: inside(from), width: inside(to) - inside(from), y: MARGIN.top, height: bottom - MARGIN.top })),
    ticks.map((value) => [
      svg('line.grid', { x1: left, x2: right, y1: y(value), y2: y(value) }),
      svg('text', { x: left - 8, y: y(value) + 4, 'text-anchor': 'end' }, format(value, axis.step)),
    ]),
    multiples(timeStep, start, end).filter((at) => x(at) < width - 26).map((at) =>
      svg('text', { x: x(at), y: height - 6, 'text-anchor': 'middle' }, timeLabel(at, timeStep))),
    series.map((one) => line(one, gap, inside, y)));
  const inDetail = (value) => format(value, axis.step / 1e4);
  inspect(parent, picture, (position) => nearest(options, inDetail, x, position));
}
