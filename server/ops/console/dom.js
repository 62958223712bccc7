// Builds elements. Strings always become text nodes, so no name or row key is ever parsed as markup.

import { sentence } from './format.js';
import { listen, patchChildren } from './patch.js';

const present = (children) => children.flat(Infinity).filter((child) => child || child === 0);

function build(element, classes, attributes, children) {
  if (classes.length) element.classList.add(...classes);
  const listeners = {};
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (typeof value === 'function') listeners[name] = value;
    else if (value !== false && value !== undefined) element.setAttribute(name, value);
  }
  listen(element, listeners);
  element.append(...present(children));
  return element;
}

// `h('a.brand', { href, click }, ...children)`. A function among the attributes is an event listener.
export function h(selector, attributes, ...children) {
  const [tag, ...classes] = selector.split('.');
  return build(document.createElement(tag), classes, attributes, children);
}

export function svg(selector, attributes, ...children) {
  const [tag, ...classes] = selector.split('.');
  return build(document.createElementNS('http://www.w3.org/2000/svg', tag), classes, attributes, children);
}

// Makes the children look like the given ones. Existing elements are reused, so keep no reference to a given one.
export function fill(parent, ...children) {
  const next = parent.cloneNode(false);
  next.append(...present(children));
  patchChildren(parent, next);
}

// Identifies an item of a list for `fill`.
export function keyed(key, element) {
  element.dataset.key = key;
  return element;
}

export const badge = (level, text) => h(`span.badge.${level}`, {}, text);
export const muted = (text) => h('span.muted', {}, text);
export const empty = (text) => h('p.empty', {}, text);

export const card = (title, tools, ...body) =>
  h('section.card', {}, h('div.card-head', {}, h('h2', {}, title), tools), body);

// A question and its one-line answer, which is unknown without a `report`.
export const answer = (question, report, href) => h(`section.answer.${report ? report.level : 'unknown'}`, {},
  h('p.question', {}, question, href && h('a', { href }, 'Details')),
  h('h1', {}, report ? report.summary : 'Unknown: there is no current data.'));

// A heading that starts with `>` marks a column of numbers.
export function table(headings, rows) {
  const kind = (index) => (headings[index].startsWith('>') ? '.number' : '');
  const head = headings.map((heading, index) => h(`th${kind(index)}`, {}, heading.replace(/^>/, '')));
  const body = rows.map((cells) => {
    const row = h('tr', {}, cells.map((cell, index) => h(`td${kind(index)}`, {}, cell)));
    return keyed(row.cells[0].textContent, row);
  });
  return h('div.scroll', {}, h('table', {}, h('thead', {}, h('tr', {}, head)), h('tbody', {}, body)));
}

// A row of buttons, one of which is pressed. `options` maps labels to values, and `choose` gets the value and label.
export function choice(options, current, choose) {
  const buttons = Object.entries(options).map(([label, value]) => {
    const click = ({ target }) => {
      buttons.forEach((button) => button.setAttribute('aria-pressed', button === target));
      choose(value, label);
    };
    return h('button', { type: 'button', 'aria-pressed': String(value === current), click }, label);
  });
  return h('div.choice', {}, buttons);
}

export const nextStep = (action) => action && h('p.next', {}, muted('Next step '), h('code', {}, action));

export function failure(error) {
  const title = error.status === 403 ? 'Permission denied. ' : '';
  return h('div.failure', {}, h('p', {}, h('strong', {}, title), sentence(error.message)), nextStep(error.action));
}

export const tableLink = (name) => h('a', { href: `#/table?${new URLSearchParams({ table: name })}` }, name);

export function findings(level, list) {
  const item = ({ kind, message, action }) =>
    keyed(`${kind} ${action}`, h('li', {}, badge(level, kind), h('p', {}, message), nextStep(action)));
  return list.length > 0 && h('ul.findings', {}, list.map(item));
}
