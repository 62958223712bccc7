// Updates elements in place. Replacing them would discard the focus, the scroll position and selected text.

const listeners = new WeakMap();
const dispatch = (event) => listeners.get(event.currentTarget)[event.type]?.(event);

// Sets all listeners of an element, by event type.
export function listen(element, byType) {
  listeners.set(element, byType);
  for (const type of Object.keys(byType)) element.addEventListener(type, dispatch);
}

// A node is reused for one of the same identity. `data-key` tells the items of a list apart when their order changes.
const identity = (node) => `${node.nodeName} ${node.classList?.[0]} ${node.dataset?.key}`;
const isInUse = (node) => node.contains(document.activeElement) || node.contains(getSelection().anchorNode);

// Changes only the part that differs. Inserting before deleting keeps that part selected if it was.
function patchText(node, text) {
  const shorter = Math.min(node.length, text.length);
  let head = 0;
  while (head < shorter && node.data[head] === text[head]) head++;
  let tail = 0;
  while (head + tail < shorter && node.data.at(-1 - tail) === text.at(-1 - tail)) tail++;
  const outdated = node.length - head - tail;
  node.insertData(head, text.slice(head, text.length - tail));
  node.deleteData(text.length - tail, outdated);
}

function patch(node, next) {
  if (node.nodeType === Node.TEXT_NODE) {
    if (node.data !== next.data) patchText(node, next.data);
    return;
  }
  for (const name of node.getAttributeNames()) {
    if (!next.hasAttribute(name)) node.removeAttribute(name);
  }
  for (const { name, value } of next.attributes) {
    if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  }
  listen(node, listeners.get(next));
  patchChildren(node, next);
}

// Makes the children of `parent` equal to those of `next`, which is used up.
export function patchChildren(parent, next) {
  const unused = Map.groupBy(parent.childNodes, identity);
  const wanted = [];
  for (const child of next.childNodes) {
    const old = unused.get(identity(child))?.shift();
    if (old) patch(old, child);
    wanted.push(old ?? child);
  }
  for (const old of [...unused.values()].flat()) old.remove();
  for (const [index, node] of wanted.entries()) {
    while (parent.childNodes[index] !== node) {
      // Moving a node drops its focus and selection too, so the others move around it.
      if (isInUse(node)) parent.append(parent.childNodes[index]);
      else parent.insertBefore(node, parent.childNodes[index] ?? null);
    }
  }
}
