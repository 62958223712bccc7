// Formats numbers, sizes and times.

const LEVELS = ['ok', 'warning', 'unknown', 'danger'];

export const worst = (levels) => LEVELS.findLast((level) => levels.includes(level)) ?? 'unknown';

// Rounds up, as the server does, because lag and RPO are bounds.
export function duration(ms) {
  if (ms < 1e3) return `${Math.ceil(ms)} ms`;
  if (ms < 1e4) return `${Math.ceil(ms / 100) / 10} s`;
  if (ms < 12e4) return `${Math.ceil(ms / 1e3)} s`;
  if (ms < 72e5) return `${Math.ceil(ms / 6e4)} min`;
  if (ms < 1728e5) return `${Math.ceil(ms / 36e5)} h`;
  return `${Math.ceil(ms / 864e5)} d`;
}

// Rounds down, as people state an age.
export function age(ms) {
  if (ms < 72e5) return `${Math.floor(ms / 6e4)} min`;
  return ms < 1728e5 ? `${Math.floor(ms / 36e5)} h` : `${Math.floor(ms / 864e5)} d`;
}

export const bound = (ms, exact) => (ms === undefined ? 'unknown' : `${exact ? '' : '≤ '}${duration(ms)}`);

export function bytes(size) {
  if (size === null || size === undefined) return 'unknown';
  const power = Math.min(5, Math.floor(Math.log2(Math.max(size, 1)) / 10));
  const scaled = size / 1024 ** power;
  return `${Number(scaled.toFixed(scaled < 100 ? 1 : 0))} ${['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'][power]}`;
}

export function number(value) {
  const size = Math.abs(value);
  if (size >= 1e15 || (size > 0 && size < 1e-4)) return value.toExponential(3);
  return value.toLocaleString('en', size >= 1e3 ? { maximumFractionDigits: 3 } : { maximumSignificantDigits: 6 });
}

// With enough digits to tell apart values that differ by `resolution`.
export function precise(value, resolution) {
  const size = Math.abs(value);
  const needed = Math.floor(Math.log10(size)) - Math.floor(Math.log10(resolution)) + 1;
  const maximumSignificantDigits = Math.min(Math.max(needed || 0, 6), 16);
  const notation = size >= 1e15 || (size > 0 && size < 1e-4) ? 'scientific' : 'standard';
  return value.toLocaleString('en', { maximumSignificantDigits, notation });
}

export const count = (amount, noun) => `${number(amount)} ${noun}${amount === 1 ? '' : 's'}`;

// A name such as `token:ops` keeps its case.
export const sentence = (text) => `${text.replace(/^[a-z](?=[a-z]* )/, (letter) => letter.toUpperCase())}.`;

// `2026-03-01 12:00:05`, in UTC.
export function time(ms) {
  const date = new Date(ms);
  return Number.isNaN(date.getTime()) ? `${ms} ms` : date.toISOString().slice(0, -5).replace('T', ' ');
}
