// DOM helpers. Strings always become text nodes, since keys and values must never be parsed as
// HTML.

export const $ = id => document.getElementById(id);
export const narrowScreen = matchMedia('(max-width: 900px)');

const flattenChildren = children => children.flat(Infinity).filter(child => child || child === 0);
const focusKey = element => element.getAttribute('href') ?? element.textContent;

// Replace an element's children, keeping the focus on the same link or button if it still exists.
export function setChildren(element, ...children) {
  const focused = document.activeElement;
  const hadFocus = element !== focused && element.contains(focused);
  element.replaceChildren(...flattenChildren(children));
  if (!hadFocus) return;
  const candidates = [...element.querySelectorAll(focused.tagName)];
  const same = candidates.find(each => focusKey(each) === focusKey(focused));
  (same ?? $('headline')).focus({ preventScroll: true });
}

// Like setChildren(), but leave the DOM untouched if nothing has changed. Use this for periodic
// redraws.
export function updateChildren(element, ...children) {
  const updated = element.cloneNode();
  updated.append(...flattenChildren(children));
  if (!updated.isEqualNode(element)) setChildren(element, [...updated.childNodes]);
}

export function populateElement(element, classes, children) {
  element.classList.add(...classes.filter(Boolean));
  if (children[0]?.constructor === Object) {
    for (const [name, value] of Object.entries(children.shift())) {
      if (name === 'style') {
        for (const each in value) element.style.setProperty(each, value[each]);
      } else if (name.startsWith('on')) {
        element[name] = value;
      } else if (value != null) {
        element.setAttribute(name, value);
      }
    }
  }
  element.replaceChildren(...flattenChildren(children));
  return element;
}

// Create an element with classes, optional attributes and children: h('a.link', { href }, 'text').
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split('.');
  return populateElement(document.createElement(tag), classes, children);
}

export function svg(tag, ...children) {
  const element = document.createElementNS('http://www.w3.org/2000/svg', tag);
  return populateElement(element, [], children);
}

// Render a key or pattern, highlighting its escaped bytes.
export function renderKeyName(key, maxLength = 200) {
  if (key === '') return h('span.name', h('span.byte', '(empty)'));
  // Every second part is a run of escapes.
  const parts = truncate(key, maxLength).split(/((?:\\x[0-9a-f]{2})+)/);
  const highlighted = parts.map((part, i) => (i % 2 ? h('span.byte', part) : part));
  return h('span.name', highlighted);
}

export function truncate(text, maxLength) {
  return text.length > maxLength ? `${text.slice(0, maxLength)}…` : text;
}

export const screenHref = (kind, text) => `#${new URLSearchParams({ [kind]: text })}`;

export function screenLink(kind, text, ...children) {
  const label = children.length ? children : renderKeyName(text, 60);
  return h('a.link', { href: screenHref(kind, text) }, label);
}

export function button(text, onclick, className = 'link') {
  return h(`button.${className}`, { type: 'button', onclick }, text);
}

export function percentBar(share, className = '') {
  return h('span.bar', h(`i.${className}`, { style: { width: `${share * 100}%` } }));
}

export function showHeadline(headline, advice) {
  updateChildren($('headline'), headline);
  updateChildren($('advice'), advice);
}

export function showToast(text) {
  setChildren($('toast'), text);
  clearTimeout(showToast.timer);
  showToast.timer = setTimeout(() => setChildren($('toast')), 5000);
}
