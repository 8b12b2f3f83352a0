// Describes elements, and changes the document to match. Strings always become text, never markup.
// Elements that stay are kept, and with them focus, selection and scroll position.

const SVG = new Set(['svg', 'g', 'path', 'rect', 'line', 'text', 'circle', 'title']);
const drawn = new WeakMap();

export const $ = id => document.getElementById(id);

/** An element such as `p.muted`. `key` identifies it among its siblings; false and undefined are left out. */
export function h(selector, attributes = {}, ...children) {
  const [tag, ...classes] = selector.split('.');
  const { key, ...rest } = attributes;
  rest.class = [...classes, rest.class].flat().filter(Boolean).join(' ') || undefined;
  return { tag, key, attributes: rest, children };
}

/** Gives `parent` exactly these children. */
export function render(parent, ...children) {
  const unused = new Map([...parent.childNodes].map(node => [drawn.get(node)?.key ?? node, node]));
  const nodes = children.flat(3).flatMap((child, index) => {
    if (!child && child !== 0) return [];
    const key = `${child.tag} ${child.key ?? `#${index}`}`;
    const node = unused.get(key) ?? create(child.tag);
    unused.delete(key);
    if (child.tag) update(node, child);
    else if (node.data !== String(child)) node.data = child;
    drawn.set(node, { key, attributes: child.attributes });
    return [node];
  });
  unused.forEach(node => node.remove());
  let next = parent.firstChild;
  for (const node of nodes) {
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}

function create(tag) {
  if (!tag) return new Text();
  return SVG.has(tag) ? document.createElementNS('http://www.w3.org/2000/svg', tag) : document.createElement(tag);
}

function update(element, { attributes, children }) {
  const before = drawn.get(element)?.attributes ?? {};
  for (const name of Object.keys({ ...before, ...attributes })) {
    const value = attributes[name];
    if (value === before[name]) continue;
    if (name.startsWith('on')) element[name] = value;
    else if (value === undefined || value === false) element.removeAttribute(name);
    else element.setAttribute(name, value);
  }
  render(element, ...children);
}
