// Draws the ring of slots and the nodes. In a failover, the replica moves to the center and then
// out to the slots, which keep their color.

import { $, createSvg, reducedMotion, setHtml, sizeOf } from './dom.js';
import { candidatesOf, paintElection, suspectedPrimary } from './election.js';
import { computeLayout, slotAngle } from './layout.js';
import { FAULT_LABELS, escapeHtml, formatNumber } from './messages.js';
import { isDown, isServing, slotCountOf } from './nodes.js';
import {
  paintClients,
  paintFailedRequests,
  paintPackets,
  paintReplication,
  paintRequests,
} from './requests.js';
import { paintCenter, placeTrafficButton } from './ring-center.js';
import { SLOT_COUNT, keySlot } from './slots.js';
import {
  arcPath,
  circle,
  coord,
  icon,
  line,
  polarPoint,
  rect,
  shardFill,
  shardLine,
  shardOutline,
  shardStripeCount,
  shardStyle,
  stroke,
  tag,
  text,
} from './svg.js';

const FAULT_ICONS = {
  kill: 'M-.34-.34L.34 .34M.34-.34L-.34 .34',
  pause: 'M-.2-.36V.36M.2-.36V.36',
  isolate: 'M-.5 0H-.22M.22 0H.5M-.14 .34L.14-.34',
  throttle: 'M0-.4V0H.32',
  wipe: 'M-.4-.28H.4M-.28-.28L-.2 .38H.2L.28-.28',
};
const LAYERS = ['clients', 'requests', 'arcs', 'packets', 'election', 'nodes', 'middle'];

// The pattern for slots that no node serves.
const HATCHING = `<defs>
  <pattern id="gone" width="9" height="9" patternUnits="userSpaceOnUse"
           patternTransform="rotate(45)">
    <rect width="2.4" height="9" fill="var(--signal)"/>
  </pattern>
</defs>`;

// How long the slots take to fill in again after an election.
const SLOT_FILL_MS = 2500;

let layout;
const nodeElements = new Map();
const layers = {};

export function nodesInRingOrder() {
  return [...layout.positions]
    .sort((a, b) => a[1].angle - b[1].angle || a[0] - b[0])
    .map(([n]) => n);
}

export const focusNode = n => nodeElements.get(n)?.focus();

function createLayers() {
  $('ring').innerHTML = HATCHING;
  for (const name of LAYERS) {
    layers[name] = createSvg('g', { class: name });
    $('ring').append(layers[name]);
  }
}

export function paintRing(state, view) {
  if (!layers.arcs) createLayers();
  layout = computeLayout(state, sizeOf($('ring')));
  setHtml(layers.clients, paintClients(state, layout));
  const arcs = state.slotMap.map(range => drawSlotRange(state, view, range));
  setHtml(layers.arcs, drawConnectors(state) + arcs.join('') + drawKeyMarker(view));
  for (const [n, element] of nodeElements) {
    if (state.nodes.has(n)) continue;
    element.remove();
    nodeElements.delete(n);
  }
  for (const node of state.nodes.values()) paintNode(state, view, node);
}

// Draw the connectors between primaries and their slots.
function drawConnectors(state) {
  let html = '';
  for (const { n, angle } of layout.primaryAngles) {
    const node = state.nodes.get(n);
    if (!slotCountOf(state, n) || !isServing(node)) continue;
    const from = polarPoint(layout, layout.ringRadius, angle);
    const to = polarPoint(layout, layout.primaryOrbit, angle);
    html += shardLine(from, to, layout.nodeRadius * 0.5, node.shard);
  }
  return html;
}

function drawSlotRange(state, view, range) {
  const { ringRadius, ringWidth } = layout;
  const gap = 1.5 / ringRadius;
  const owner = state.nodes.get(range.n);
  const a = slotAngle(range.first) + gap;
  const isFullCircle = range.last - range.first === SLOT_COUNT - 1;
  const b = isFullCircle
    ? a + 2 * Math.PI - 0.003
    : Math.max(a + 0.002, slotAngle(range.last + 1) - gap);
  function arc(width, color, attributes = {}, r = ringRadius) {
    const d = arcPath(layout, r, a, b);
    return tag('path', { d, fill: 'none', ...stroke(color, coord(width)), ...attributes });
  }
  const isUnserved = !isServing(owner);
  const isFilling = range.electedAt && view.elapsedSince(range.electedAt) < SLOT_FILL_MS;
  let html = arc(ringWidth + 3, shardOutline(owner.shard));
  if (isUnserved || isFilling) {
    // The keys still exist, but no node serves them.
    html += arc(ringWidth, 'var(--paper)');
    html += arc(ringWidth, shardFill(owner.shard), { opacity: '.38' });
    html += arc(ringWidth, 'url(#gone)');
  }
  if (!isUnserved) {
    const animation = isFilling ? { pathLength: 1, class: 'filling' } : {};
    html += arc(ringWidth, shardFill(owner.shard), animation);
    const stripeCount = shardStripeCount(owner.shard);
    for (let i = 1; i <= stripeCount; i++) {
      const r = ringRadius - ringWidth / 2 + (ringWidth * i) / (stripeCount + 1);
      html += arc(1.5, 'var(--paper)', {}, r);
    }
  }
  return html + rangeLabel(range, a, b, isUnserved || isFilling);
}

// Label the arc with its slot range, flipping the text so that it is never upside down.
function rangeLabel({ first, last }, a, b, isUnserved) {
  const size = Math.max(10, layout.ringWidth * 0.38);
  const content = `slots ${first}–${last}`;
  const neededLength = content.length * size * 0.62 + 2 * layout.nodeRadius + 40;
  if ((b - a) * layout.ringRadius < neededLength) return '';
  const isBelow = Math.sin((a + b) / 2) > 0.3;
  const r = layout.ringRadius + (isBelow ? 1 : -1) * size * 0.36;
  const d = isBelow ? arcPath(layout, r, b - 16 / r, a) : arcPath(layout, r, a + 16 / r, b);
  const baseline = tag('path', { id: `slot${first}`, d, fill: 'none' });
  const textPath = tag('textPath', { href: `#slot${first}` }, content);
  const label = className => tag('text', { class: className, 'font-size': coord(size) }, textPath);
  return baseline + (isUnserved ? label('bold halo') + label('bold') : label('on'));
}

function drawKeyMarker(view) {
  if (!view.searchedKey) return '';
  const angle = slotAngle(keySlot(view.searchedKey) + 0.5);
  const inner = polarPoint(layout, layout.ringRadius - layout.ringWidth / 2 - 3, angle);
  const outer = polarPoint(layout, layout.ringRadius + layout.ringWidth / 2 + 7, angle);
  return (
    line(inner, outer, stroke('var(--paper)', 8)) +
    line(inner, outer, stroke('var(--ink)', 3.5)) +
    circle(outer, 6, { fill: 'var(--ink)', ...stroke('var(--paper)', 2) })
  );
}

// --- nodes ---------------------------------------------------------------------------------------

function caption(state, node, slotCount) {
  if (node.fault) return FAULT_LABELS[node.fault].state;
  if (node.failedAt) return 'failed';
  if (node.isSyncing) return node.primary ? 'copying' : 'starting';
  if (node.primary || slotCount) return '';
  if (node.removed) return 'removed';
  if (!state.plan) return 'no slots yet';
  return state.plan.spares.includes(node.n) ? 'spare' : 'empty';
}

const ORIGIN = { x: 0, y: 0 };

function drawNodeBody(state, node, r) {
  const fontSize = r * 0.95;
  const number = color => text({ x: 0, y: fontSize * 0.36 }, node.n, `number ${color}`, fontSize);
  const servesSlots = slotCountOf(state, node.n) && isServing(node);
  if (isDown(node) && !servesSlots) {
    const outline = { ...stroke('var(--signal)', 2.5), 'stroke-dasharray': '5 4' };
    const disc = circle(ORIGIN, r, { class: 'disc', fill: 'var(--paper)', ...outline });
    return disc + number('signal');
  }
  const disc = circle(ORIGIN, r, { class: 'disc', ...shardStyle(node.shard, 2) });
  const isElected = node.candidateFor && node.votes.length >= node.needed;
  if (!node.primary || isElected) return disc + number('on');
  const hole = circle(ORIGIN, r * 0.74, { fill: 'var(--paper)', stroke: shardOutline(node.shard) });
  return disc + hole + number('');
}

function drawFaultBadge(fault, r) {
  const corner = { x: r * 0.8, y: r * 0.74 };
  const disc = circle(corner, r * 0.42, { fill: 'var(--signal)', ...stroke('var(--paper)', 2) });
  return disc + icon(corner, r * 0.56, FAULT_ICONS[fault], 'var(--paper)');
}

// Zones usually differ in their last letter.
function drawZoneBadge(zone, r, scale) {
  const size = Math.max(r * 0.34, 7 / scale);
  const at = { x: -r * 0.84, y: -r * 0.78 };
  const style = { rx: coord(size / 3), fill: 'var(--ink)', ...stroke('var(--paper)', 1.5) };
  const letter = escapeHtml(zone.at(-1).toUpperCase());
  return (
    rect(at, 2 * size, 2 * size, style) +
    text({ x: at.x, y: at.y + size * 0.5 }, letter, 'zone mid bold inverse', size * 1.4)
  );
}

function accessibleName(node, slotCount, status) {
  const role = node.primary
    ? `replica of node ${node.primary}`
    : `primary with ${formatNumber(slotCount)} slots`;
  const parts = [`Node ${node.n}`, role, node.zone && `in ${node.zone}`, status];
  return parts.filter(Boolean).join(', ');
}

function paintNode(state, view, node) {
  let element = nodeElements.get(node.n);
  if (!element) {
    element = createSvg('g', { role: 'button', 'data-n': node.n });
    layers.nodes.append(element);
    nodeElements.set(node.n, element);
  }
  const p = layout.positions.get(node.n);
  const slotCount = slotCountOf(state, node.n);
  const status = caption(state, node, slotCount);
  const isSelected = view.selectedNode === node.n;
  // Draw all nodes at the same size and scale them, so that size changes can be animated.
  const r = layout.nodeRadius;
  const scale = p.r / r;
  const translation = `translate(${coord(p.x)}px, ${coord(p.y)}px)`;
  element.style.transform = `${translation} scale(${scale.toFixed(3)})`;
  element.setAttribute('class', `node ${isSelected ? 'picked' : ''}`);
  element.setAttribute('tabindex', isSelected ? 0 : -1);
  element.setAttribute('aria-pressed', isSelected);
  element.setAttribute('aria-label', accessibleName(node, slotCount, status));

  let html = circle(ORIGIN, r + 8, { fill: 'transparent' });
  html += circle(ORIGIN, r + 5, { class: 'around' });
  html += drawNodeBody(state, node, r);
  if (node.zone && p.r > 9) html += drawZoneBadge(node.zone, r, scale);
  if (node.fault) {
    html += drawFaultBadge(node.fault, r);
  } else if (status && p.r > 15) {
    // Small nodes have no caption, because it would cover their neighbors.
    html += text({ x: 0, y: r + 15 / scale }, status, 'say', 13 / scale);
  }
  setHtml(element, html);
}

// --- animation -----------------------------------------------------------------------------------

export function paintAnimations(state, view) {
  if (!layout) return;
  setHtml(layers.election, paintElection(state, view, layout));
  setHtml(layers.middle, paintCenter(state, view, layout));
  placeTrafficButton(state, view, layout);
  const isDeciding = Boolean(candidatesOf(state).length || suspectedPrimary(state, view));
  // Dim the client traffic while the nodes reach a decision.
  for (const name of ['clients', 'requests']) layers[name].classList.toggle('dim', isDeciding);
  const requests = reducedMotion.matches ? '' : paintRequests(state, view, layout);
  setHtml(layers.requests, requests + paintFailedRequests(state, view, layout));
  const showsPackets = !reducedMotion.matches && !isDeciding;
  const packets = showsPackets
    ? paintPackets(state, view, layout) + paintReplication(state, view, layout)
    : '';
  setHtml(layers.packets, packets);
}
