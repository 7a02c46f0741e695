// DOM helpers that only update changed content and preserve the keyboard focus.

export const $ = id => document.getElementById(id);

export function createSvg(tag, attributes = {}) {
  const element = document.createElementNS('http://www.w3.org/2000/svg', tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  return element;
}

const lastHtml = new WeakMap();

// Replace an element's content if it has changed. The caller must escape untrusted strings.
export function setHtml(element, html) {
  if (lastHtml.get(element) === html) return false;
  const active = element.contains(document.activeElement) ? document.activeElement : null;
  const key = active?.dataset.key;
  element.innerHTML = html;
  lastHtml.set(element, html);
  if (key) {
    (
      element.querySelector(`[data-key="${CSS.escape(key)}"]`) ?? element.querySelector('button')
    )?.focus();
  }
  return true;
}

export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

// Cached element sizes. Querying the browser while painting would force a reflow.
const sizes = new WeakMap();
const resizeObserver = new ResizeObserver(entries =>
  entries.forEach(entry => sizes.delete(entry.target)),
);
export function sizeOf(element) {
  if (!sizes.has(element)) {
    sizes.set(element, { w: element.clientWidth, h: element.clientHeight });
    resizeObserver.observe(element);
  }
  return sizes.get(element);
}

export const reducedMotion = matchMedia('(prefers-reduced-motion: reduce)');
