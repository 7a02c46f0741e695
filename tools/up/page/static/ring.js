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
  polarPoint,
  shardFill,
  shardLine,
  shardOutline,
  shardStripeCount,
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

export function paintRing(state, view) {
  if (!layers.arcs) {
    $('ring').innerHTML =
      '<defs><pattern id="gone" width="9" height="9" patternUnits="userSpaceOnUse" patternTransform="rotate(45)"><rect width="2.4" height="9" fill="var(--signal)"/></pattern></defs>';
    for (const name of LAYERS) $('ring').append((layers[name] = createSvg('g', { class: name })));
  }
  layout = computeLayout(state, sizeOf($('ring')));
  setHtml(layers.clients, paintClients(state, layout));
  setHtml(
    layers.arcs,
    drawConnectors(state) +
      state.slotMap.map(range => drawSlotRange(state, view, range)).join('') +
      drawKeyMarker(view),
  );
  for (const [n, element] of nodeElements) {
    if (state.nodes.has(n)) continue;
    element.remove();
    nodeElements.delete(n);
  }
  for (const node of state.nodes.values()) paintNode(state, view, node);
}

// Draw the connectors between primaries and their slots.
function drawConnectors(state) {
  return layout.primaryAngles
    .filter(({ n }) => slotCountOf(state, n) && isServing(state.nodes.get(n)))
    .map(({ n, angle }) =>
      shardLine(
        polarPoint(layout, layout.ringRadius, angle),
        polarPoint(layout, layout.primaryOrbit, angle),
        layout.nodeRadius * 0.5,
        state.nodes.get(n).shard,
      ),
    )
    .join('');
}

function drawSlotRange(state, view, range) {
  const gap = 1.5 / layout.ringRadius;
  const owner = state.nodes.get(range.n);
  const a = slotAngle(range.first) + gap;
  const isFullCircle = range.last - range.first === SLOT_COUNT - 1;
  const b = isFullCircle
    ? a + 2 * Math.PI - 0.003
    : Math.max(a + 0.002, slotAngle(range.last + 1) - gap);
  const line = (width, color, attributes = '', r = layout.ringRadius) =>
    `<path d="${arcPath(layout, r, a, b)}" fill="none" stroke="${color}" stroke-width="${coord(width)}" ${attributes}/>`;
  const isUnserved = !isServing(owner);
  const isFilling = range.electedAt && view.elapsedSince(range.electedAt) < SLOT_FILL_MS;
  let html = line(layout.ringWidth + 3, shardOutline(owner.shard));
  if (isUnserved || isFilling) {
    // The keys still exist, but no node serves them.
    html +=
      line(layout.ringWidth, 'var(--paper)') +
      line(layout.ringWidth, shardFill(owner.shard), 'opacity=".38"') +
      line(layout.ringWidth, 'url(#gone)');
  }
  if (!isUnserved) {
    html += line(
      layout.ringWidth,
      shardFill(owner.shard),
      isFilling ? 'pathLength="1" class="filling"' : '',
    );
  }
  for (let i = 1; i <= shardStripeCount(owner.shard) && !isUnserved; i++) {
    html += line(
      1.5,
      'var(--paper)',
      '',
      layout.ringRadius -
        layout.ringWidth / 2 +
        (layout.ringWidth * i) / (shardStripeCount(owner.shard) + 1),
    );
  }
  return html + rangeLabel(range, a, b, isUnserved || isFilling);
}

// Label the arc with its slot range, flipping the text so that it is never upside down.
function rangeLabel({ first, last }, a, b, isUnserved) {
  const size = Math.max(10, layout.ringWidth * 0.38);
  const content = `slots ${first}–${last}`;
  if ((b - a) * layout.ringRadius < content.length * size * 0.62 + 2 * layout.nodeRadius + 40) {
    return '';
  }
  const isBelow = Math.sin((a + b) / 2) > 0.3;
  const r = layout.ringRadius + (isBelow ? 1 : -1) * size * 0.36;
  const path = isBelow ? arcPath(layout, r, b - 16 / r, a) : arcPath(layout, r, a + 16 / r, b);
  const label = className =>
    `<text class="${className}" font-size="${coord(size)}"><textPath href="#slot${first}">${content}</textPath></text>`;
  return `<path id="slot${first}" d="${path}" fill="none"/>${isUnserved ? label('bold halo') + label('bold') : label('on')}`;
}

function drawKeyMarker(view) {
  if (!view.searchedKey) return '';
  const a = slotAngle(keySlot(view.searchedKey) + 0.5);
  const [p, q] = [
    polarPoint(layout, layout.ringRadius - layout.ringWidth / 2 - 3, a),
    polarPoint(layout, layout.ringRadius + layout.ringWidth / 2 + 7, a),
  ];
  const line = (color, width) =>
    `<path d="M${coord(p.x)} ${coord(p.y)}L${coord(q.x)} ${coord(q.y)}" stroke="${color}" stroke-width="${width}"/>`;
  return (
    line('var(--paper)', 8) +
    line('var(--ink)', 3.5) +
    circle(q, 6, 'fill="var(--ink)" stroke="var(--paper)" stroke-width="2"')
  );
}

// ---- nodes --------------------------------------------------------------------------------------------

function caption(state, node, slotCount) {
  if (node.fault) return FAULT_LABELS[node.fault].state;
  if (node.failedAt) return 'failed';
  if (node.isSyncing) return node.primary ? 'copying' : 'starting';
  if (node.primary || slotCount) return '';
  return node.removed
    ? 'removed'
    : !state.plan
      ? 'no slots yet'
      : state.plan.spares.includes(node.n)
        ? 'spare'
        : 'empty';
}

const ORIGIN = { x: 0, y: 0 };

function drawNodeBody(state, node, r) {
  const number = (className, size = 0.95) =>
    text({ x: 0, y: r * size * 0.36 }, node.n, `number ${className}`, r * size);
  const outline = `stroke="${shardOutline(node.shard)}" stroke-width="2"`;
  const isElected = node.candidateFor && node.votes.length >= node.needed;
  if (isDown(node) && !(slotCountOf(state, node.n) && isServing(node))) {
    return (
      circle(
        ORIGIN,
        r,
        'class="disc" fill="var(--paper)" stroke="var(--signal)" stroke-width="2.5" stroke-dasharray="5 4"',
      ) + number('signal')
    );
  }
  const disc = circle(ORIGIN, r, `class="disc" fill="${shardFill(node.shard)}" ${outline}`);
  if (!node.primary || isElected) return disc + number('on');
  return (
    disc +
    circle(ORIGIN, r * 0.74, `fill="var(--paper)" stroke="${shardOutline(node.shard)}"`) +
    number('')
  );
}

// Zones usually differ in their last letter.
function drawZoneBadge(zone, r, scale) {
  const size = Math.max(r * 0.34, 7 / scale);
  const at = { x: -r * 0.84, y: -r * 0.78 };
  const box = `<rect x="${coord(at.x - size)}" y="${coord(at.y - size)}" width="${coord(2 * size)}" height="${coord(2 * size)}" rx="${coord(size / 3)}" fill="var(--ink)" stroke="var(--paper)" stroke-width="1.5"/>`;
  return (
    box +
    text(
      { x: at.x, y: at.y + size * 0.5 },
      escapeHtml(zone.at(-1).toUpperCase()),
      'zone mid bold inverse',
      size * 1.4,
    )
  );
}

function paintNode(state, view, node) {
  let element = nodeElements.get(node.n);
  if (!element) {
    layers.nodes.append((element = createSvg('g', { role: 'button', 'data-n': node.n })));
    nodeElements.set(node.n, element);
  }
  const p = layout.positions.get(node.n);
  const slotCount = slotCountOf(state, node.n);
  const status = caption(state, node, slotCount);
  const isSelected = view.selectedNode === node.n;
  // Draw all nodes at the same size and scale them, so that size changes can be animated.
  const [r, scale] = [layout.nodeRadius, p.r / layout.nodeRadius];
  element.style.transform = `translate(${coord(p.x)}px, ${coord(p.y)}px) scale(${scale.toFixed(3)})`;
  element.setAttribute('class', `node ${isSelected ? 'picked' : ''}`);
  element.setAttribute('tabindex', isSelected ? 0 : -1);
  element.setAttribute('aria-pressed', isSelected);
  const role = node.primary
    ? `replica of node ${node.primary}`
    : `primary with ${formatNumber(slotCount)} slots`;
  element.setAttribute(
    'aria-label',
    `Node ${node.n}, ${role}${node.zone ? `, in ${node.zone}` : ''}${status ? `, ${status}` : ''}`,
  );
  const corner = { x: r * 0.8, y: r * 0.74 };
  const badge = node.fault
    ? circle(corner, r * 0.42, 'fill="var(--signal)" stroke="var(--paper)" stroke-width="2"') +
      icon(corner, r * 0.56, FAULT_ICONS[node.fault], 'var(--paper)')
    : '';
  const zone = node.zone && p.r > 9 ? drawZoneBadge(node.zone, r, scale) : '';
  // Small nodes only show a badge, because a caption would cover their neighbors.
  const statusLabel =
    status && !node.fault && p.r > 15
      ? text({ x: 0, y: r + 15 / scale }, status, 'say', 13 / scale)
      : '';
  setHtml(
    element,
    `${circle(ORIGIN, r + 8, 'fill="transparent"')}${circle(ORIGIN, r + 5, 'class="around"')}${drawNodeBody(state, node, r)}${zone}${badge}${statusLabel}`,
  );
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
  setHtml(
    layers.requests,
    (reducedMotion.matches ? '' : paintRequests(state, view, layout)) +
      paintFailedRequests(state, view, layout),
  );
  setHtml(
    layers.packets,
    reducedMotion.matches || isDeciding
      ? ''
      : paintPackets(state, view, layout) + paintReplication(state, view, layout),
  );
}
