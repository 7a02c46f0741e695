// Draws the ring of slots and the nodes. In a failover, the replica moves to the center and then
// out to the slots, which keep their color.

import { $, calm, set, svg, sizeOf } from './dom.js';
import { candidatesOf, paintElection, subjectOf } from './election.js';
import { paintMiddle, placeButton } from './middle.js';
import { isSilent, serves, slotsOf } from './nodes.js';
import { angle, placesOf } from './places.js';
import { paintClients, paintCopying, paintPackets, paintPile, paintRequests } from './requests.js';
import { arc, circle, f1, fill, pipe, polar, rails, rim, sign, text } from './shapes.js';
import { SLOTS, slotOf } from './slots.js';
import { FAULTS, escape, num } from './words.js';

const BADGES = {
  kill: 'M-.34-.34L.34 .34M.34-.34L-.34 .34',
  pause: 'M-.2-.36V.36M.2-.36V.36',
  isolate: 'M-.5 0H-.22M.22 0H.5M-.14 .34L.14-.34',
  slow: 'M0-.4V0H.32',
  wipe: 'M-.4-.28H.4M-.28-.28L-.2 .38H.2L.28-.28',
};
const LAYERS = ['clients', 'requests', 'arcs', 'packets', 'election', 'nodes', 'middle'];
// How long the slots take to fill in again after an election.
const FILLING_MS = 2500;

let g;
const drawn = new Map();
const layers = {};

export const nodesAround = () => [...g.at].sort((a, b) => a[1].a - b[1].a || a[0] - b[0]).map(([n]) => n);
export const focusNode = n => drawn.get(n)?.focus();

export function paintRing(s, view) {
  if (!layers.arcs) {
    $('ring').innerHTML =
      '<defs><pattern id="gone" width="9" height="9" patternUnits="userSpaceOnUse" patternTransform="rotate(45)"><rect width="2.4" height="9" fill="var(--signal)"/></pattern></defs>';
    for (const name of LAYERS) $('ring').append((layers[name] = svg('g', { class: name })));
  }
  g = placesOf(s, sizeOf($('ring')));
  set(layers.clients, paintClients(s, g));
  set(layers.arcs, necks(s) + s.map.map(range => slots(s, view, range)).join('') + keyMark(view));
  for (const [n, element] of drawn) {
    if (s.all.has(n)) continue;
    element.remove();
    drawn.delete(n);
  }
  for (const x of s.all.values()) paintNode(s, view, x);
}

// Draw the connectors between primaries and their slots.
const necks = s =>
  g.owners
    .filter(({ n }) => slotsOf(s, n) && serves(s.all.get(n)))
    .map(({ n, a }) => pipe(polar(g, g.r, a), polar(g, g.out, a), g.disc * 0.5, s.all.get(n).shard))
    .join('');

function slots(s, view, range) {
  const gap = 1.5 / g.r;
  const owner = s.all.get(range.n);
  const a = angle(range.a) + gap;
  const isWhole = range.b - range.a === SLOTS - 1;
  const b = isWhole ? a + 2 * Math.PI - 0.003 : Math.max(a + 0.002, angle(range.b + 1) - gap);
  const line = (width, ink, more = '', r = g.r) => `<path d="${arc(g, r, a, b)}" fill="none" stroke="${ink}" stroke-width="${f1(width)}" ${more}/>`;
  const isLost = !serves(owner);
  const isFilling = range.fresh && view.since(range.fresh) < FILLING_MS;
  let html = line(g.band + 3, rim(owner.shard));
  if (isLost || isFilling) {
    // The keys still exist, but no node serves them.
    html += line(g.band, 'var(--paper)') + line(g.band, fill(owner.shard), 'opacity=".38"') + line(g.band, 'url(#gone)');
  }
  if (!isLost) html += line(g.band, fill(owner.shard), isFilling ? 'pathLength="1" class="filling"' : '');
  for (let i = 1; i <= rails(owner.shard) && !isLost; i++) {
    html += line(1.5, 'var(--paper)', '', g.r - g.band / 2 + (g.band * i) / (rails(owner.shard) + 1));
  }
  return html + rangeLabel(range, a, b, isLost || isFilling);
}

// Label the arc with its slot range, flipping the text so that it is never upside down.
function rangeLabel({ a: first, b: last }, a, b, isLost) {
  const size = Math.max(10, g.band * 0.38);
  const words = `slots ${first}–${last}`;
  if ((b - a) * g.r < words.length * size * 0.62 + 2 * g.disc + 40) return '';
  const isBelow = Math.sin((a + b) / 2) > 0.3;
  const r = g.r + (isBelow ? 1 : -1) * size * 0.36;
  const way = isBelow ? arc(g, r, b - 16 / r, a) : arc(g, r, a + 16 / r, b);
  const label = look => `<text class="${look}" font-size="${f1(size)}"><textPath href="#slot${first}">${words}</textPath></text>`;
  return `<path id="slot${first}" d="${way}" fill="none"/>${isLost ? label('bold halo') + label('bold') : label('on')}`;
}

function keyMark(view) {
  if (!view.key) return '';
  const a = angle(slotOf(view.key) + 0.5);
  const [p, q] = [polar(g, g.r - g.band / 2 - 3, a), polar(g, g.r + g.band / 2 + 7, a)];
  const line = (ink, width) => `<path d="M${f1(p.x)} ${f1(p.y)}L${f1(q.x)} ${f1(q.y)}" stroke="${ink}" stroke-width="${width}"/>`;
  return line('var(--paper)', 8) + line('var(--ink)', 3.5) + circle(q, 6, 'fill="var(--ink)" stroke="var(--paper)" stroke-width="2"');
}

// ---- nodes --------------------------------------------------------------------------------------------

function caption(s, x, slots) {
  if (x.fault) return FAULTS[x.fault].state;
  if (x.failed) return 'failed';
  if (x.copying) return x.of ? 'copying' : 'starting';
  if (x.of || slots) return '';
  return !s.plan ? 'no slots yet' : s.plan.spares.includes(x.n) ? 'spare' : 'empty';
}

const ORIGIN = { x: 0, y: 0 };

function looksOf(s, x, r) {
  const number = (look, size = 0.95) => text({ x: 0, y: r * size * 0.36 }, x.n, `number ${look}`, r * size);
  const edge = `stroke="${rim(x.shard)}" stroke-width="2"`;
  const isElected = x.asks && x.votes.length >= x.needed;
  if (isSilent(x) && !(slotsOf(s, x.n) && serves(x))) {
    return circle(ORIGIN, r, 'class="disc" fill="var(--paper)" stroke="var(--signal)" stroke-width="2.5" stroke-dasharray="5 4"') + number('signal');
  }
  const disc = circle(ORIGIN, r, `class="disc" fill="${fill(x.shard)}" ${edge}`);
  if (!x.of || isElected) return disc + number('on');
  return disc + circle(ORIGIN, r * 0.74, `fill="var(--paper)" stroke="${rim(x.shard)}"`) + number('');
}

// Zones usually differ in their last letter.
function zoneMark(zone, r, scale) {
  const size = Math.max(r * 0.34, 7 / scale);
  const at = { x: -r * 0.84, y: -r * 0.78 };
  const box = `<rect x="${f1(at.x - size)}" y="${f1(at.y - size)}" width="${f1(2 * size)}" height="${f1(2 * size)}" rx="${f1(size / 3)}" fill="var(--ink)" stroke="var(--paper)" stroke-width="1.5"/>`;
  return box + text({ x: at.x, y: at.y + size * 0.5 }, escape(zone.at(-1).toUpperCase()), 'zone mid bold inverse', size * 1.4);
}

function paintNode(s, view, x) {
  let element = drawn.get(x.n);
  if (!element) {
    layers.nodes.append((element = svg('g', { role: 'button', 'data-n': x.n })));
    drawn.set(x.n, element);
  }
  const p = g.at.get(x.n);
  const slots = slotsOf(s, x.n);
  const said = caption(s, x, slots);
  const isPicked = view.pick === x.n;
  // Draw all nodes at the same size and scale them, so that size changes can be animated.
  const [r, scale] = [g.disc, p.r / g.disc];
  element.style.transform = `translate(${f1(p.x)}px, ${f1(p.y)}px) scale(${scale.toFixed(3)})`;
  element.setAttribute('class', `node ${isPicked ? 'picked' : ''}`);
  element.setAttribute('tabindex', isPicked ? 0 : -1);
  element.setAttribute('aria-pressed', isPicked);
  const role = x.of ? `replica of node ${x.of}` : `primary with ${num(slots)} slots`;
  element.setAttribute('aria-label', `Node ${x.n}, ${role}${x.zone ? `, in ${x.zone}` : ''}${said ? `, ${said}` : ''}`);
  const corner = { x: r * 0.8, y: r * 0.74 };
  const badge = x.fault
    ? circle(corner, r * 0.42, 'fill="var(--signal)" stroke="var(--paper)" stroke-width="2"') + sign(corner, r * 0.56, BADGES[x.fault], 'var(--paper)')
    : '';
  const zone = x.zone && p.r > 9 ? zoneMark(x.zone, r, scale) : '';
  // Small nodes only show a badge, because a caption would cover their neighbors.
  const word = said && !x.fault && p.r > 15 ? text({ x: 0, y: r + 15 / scale }, said, 'say', 13 / scale) : '';
  set(element, `${circle(ORIGIN, r + 8, 'fill="transparent"')}${circle(ORIGIN, r + 5, 'class="around"')}${looksOf(s, x, r)}${zone}${badge}${word}`);
}

// --- animation -----------------------------------------------------------------------------------

export function paintMoving(s, view) {
  if (!g) return;
  set(layers.election, paintElection(s, view, g));
  set(layers.middle, paintMiddle(s, view, g));
  placeButton(s, view, g);
  const isDeciding = Boolean(candidatesOf(s).length || subjectOf(s, view));
  // Dim the client traffic while the nodes reach a decision.
  for (const name of ['clients', 'requests']) layers[name].classList.toggle('dim', isDeciding);
  set(layers.requests, (calm.matches ? '' : paintRequests(s, view, g)) + paintPile(s, view, g));
  set(layers.packets, calm.matches || isDeciding ? '' : paintPackets(s, view, g) + paintCopying(s, view, g));
}
