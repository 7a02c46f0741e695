// Draws clients and their requests outside the ring. The dots illustrate where requests go. Each
// cross in the corner represents a test request that actually failed.

import { requestPaths } from './layout.js';
import { inSyncReplicasOf, isDown, isServing, slotCountOf } from './nodes.js';
import {
  CHECK_ICON,
  CROSS_ICON,
  circle,
  coord,
  dots,
  icon,
  lerp,
  lerpPoint,
  polarPoint,
  rect,
  shardFill,
  shardOutline,
  shardStyle,
  stroke,
  tag,
  text,
} from './svg.js';

// The travel time of a request, and the interval between requests.
const TRAVEL_MS = 620;
const REQUEST_INTERVAL_MS = 230;
const IDLE_REQUEST_INTERVAL_MS = 1600;
const PACKET_TRAVEL_MS = 400;
// The round trip to a replica, as a multiple of a request's travel time.
const REPLICATION_TIME_FACTOR = 1.6;
// Clients show the availability of each shard, unless there are more shards than this.
const SHARD_TILES_MAX = 4;

// Return whether the cluster rejects all requests. This is assumed while some slots have no owner,
// unless test requests have succeeded since.
function isClusterDown(state) {
  const failedPrimary = [...state.nodes.values()].find(
    node => node.failedAt && slotCountOf(state, node.n),
  );
  const laterSamples =
    failedPrimary && state.loadSamples.filter(sample => sample.t > failedPrimary.failedAt + 100);
  return Boolean(failedPrimary) && !laterSamples.at(-1)?.ok;
}
const spaceInGap = (layout, gap) => gap * layout.primaryOrbit - 2 * layout.nodeRadius;

export function paintClients(state, layout) {
  const paths = requestPaths(state, layout).filter((_, i) => i % 2 === 0);
  const w = layout.nodeRadius * 1.6;
  const h = layout.nodeRadius * 1.1;
  let html = circle(layout, layout.primaryOrbit, { fill: 'none', ...stroke('var(--hair)', 1.5) });
  paths.forEach(({ clientAngle, gap }, i) => {
    if (spaceInGap(layout, gap) < 2.5 * w) return;
    const p = polarPoint(layout, layout.primaryOrbit, clientAngle);
    html += rect(p, w, h, { rx: 5, fill: 'var(--raised)', ...stroke('var(--ink)', 2) });
    html += drawShardTiles(state, p, w);
    if (i === 0 && layout.nodeRadius > 24) {
      html += text({ x: p.x + w / 2 + 8, y: p.y + 5 }, 'clients', 'soft');
    }
  });
  return html;
}

function drawShardTiles(state, p, w) {
  const rangeOwners = state.slotMap.map(range => state.nodes.get(range.n));
  const owners = new Map(rangeOwners.map(node => [node.shard, node]));
  if (owners.size > SHARD_TILES_MAX) return '';
  const side = (w * 0.62) / owners.size;
  function drawTile([shard, owner], i) {
    const center = { x: p.x + ((i + 0.5) / owners.size - 0.5) * w * 0.86, y: p.y };
    if (isClusterDown(state) || !isServing(owner)) {
      return icon(center, Math.min(side, w * 0.24), CROSS_ICON, 'var(--signal)', 0.26);
    }
    return rect(center, side, w * 0.4, { rx: 1.5, ...shardStyle(shard) });
  }
  return [...owners]
    .sort(([a], [b]) => a - b)
    .map(drawTile)
    .join('');
}

// Yield the requests in flight. `progress` is a request's progress: it reaches the key's owner at 1
// and starts back at `repliesAt`. In between, a write to a durable shard travels to the replicas.
function* requestsInFlight(state, view, layout) {
  const last = state.loadSamples.at(-1);
  if (!last || view.t - last.t > 2000) return;
  const interval =
    last.requests || last.ok + last.refused > 4 ? REQUEST_INTERVAL_MS : IDLE_REQUEST_INTERVAL_MS;
  for (const [i, { clientAngle, n, nodeAngle, gap }] of requestPaths(state, layout).entries()) {
    const owner = state.nodes.get(n);
    const isFailed = isClusterDown(state) || !isServing(owner);
    const replicas =
      !isFailed && state.durablePrimaries.includes(n) ? inSyncReplicasOf(state, n) : [];
    const travelMs = owner.fault === 'throttle' ? 4 * TRAVEL_MS : TRAVEL_MS;
    const first = Math.floor((view.t - (2 + REPLICATION_TIME_FACTOR) * travelMs) / interval);
    for (let k = first; k * interval <= view.t; k++) {
      const progress = (view.t - k * interval - i * 37) / travelMs;
      // Every other request is a read, which doesn't wait for replication.
      const repliesAt = replicas.length && k % 2 ? 1 + REPLICATION_TIME_FACTOR : 1;
      if (progress >= 0 && progress <= repliesAt + 1) {
        yield { clientAngle, nodeAngle, gap, owner, isFailed, replicas, progress, repliesAt };
      }
    }
  }
}

// A request travels around the ring to the key's owner, and returns in the shard's color.
export function paintRequests(state, view, layout) {
  const dotRadius = Math.max(2, layout.nodeRadius * 0.15);
  const outgoing = [];
  const failed = [];
  const answered = new Map();
  for (const request of requestsInFlight(state, view, layout)) {
    const { clientAngle, nodeAngle, gap, owner, isFailed, progress, repliesAt } = request;
    if (progress > 1 && progress < repliesAt) continue;
    const edge = Math.min(0.3, (layout.nodeRadius + 4) / layout.primaryOrbit / (gap / 2));
    const isReply = progress > 1;
    const distance = isReply ? 1 + repliesAt - progress : progress;
    const angle = lerp(clientAngle, nodeAngle, lerp(edge, 1 - edge, distance));
    const p = polarPoint(layout, layout.primaryOrbit + (isReply ? -1.5 : 1.5) * dotRadius, angle);
    if (!isReply) {
      outgoing.push(p);
    } else if (isFailed) {
      failed.push(p);
    } else {
      if (!answered.has(owner.shard)) answered.set(owner.shard, []);
      answered.get(owner.shard).push(p);
    }
  }
  let html = dots(outgoing, 'var(--ink)', 2 * dotRadius);
  for (const [shard, points] of answered) {
    html += dots(points, shardOutline(shard), 2.6 * dotRadius + 1.5);
    html += dots(points, shardFill(shard), 2.6 * dotRadius);
  }
  return html + drawCrosses(failed, dotRadius * 1.1, dotRadius * 0.8);
}

function drawCrosses(points, r, width) {
  const forward = coord(2 * r);
  const back = coord(-2 * r);
  const cross = `l${forward} ${forward}m0 ${back}l${back} ${forward}`;
  return tag('path', {
    d: points.map(p => `M${coord(p.x - r)} ${coord(p.y - r)}${cross}`).join(''),
    fill: 'none',
    ...stroke('var(--signal)', coord(width)),
    'stroke-linecap': 'round',
  });
}

// Draw the replication of durable writes inside the ring. The replicas' acknowledgments return
// before the reply is sent.
export function paintReplication(state, view, layout) {
  const r = Math.max(4, layout.nodeRadius * 0.24);
  let html = '';
  for (const { owner, replicas, progress, repliesAt } of requestsInFlight(state, view, layout)) {
    if (progress <= 1 || progress >= repliesAt) continue;
    const k = (2 * (progress - 1)) / REPLICATION_TIME_FACTOR;
    const isAck = k > 1;
    const fill = isAck ? shardFill(owner.shard) : 'var(--ink)';
    const from = layout.positions.get(owner.n);
    for (const replica of replicas) {
      const p = lerpPoint(from, layout.positions.get(replica.n), isAck ? 2 - k : k);
      html += circle(p, r, { fill, ...stroke('var(--paper)', 2) });
      if (isAck) html += icon(p, r * 1.3, CHECK_ICON, 'var(--on)');
    }
  }
  return html;
}

// Failed requests pile up in a corner outside the ring.
const FAILED_REQUESTS_VISIBLE_MS = 12000;
export function paintFailedRequests(state, view, layout) {
  const incident = state.incidents.at(-1);
  if (!incident?.failedRequestCount) return '';
  const { recoveredAt } = incident;
  if (recoveredAt && view.t - recoveredAt > FAILED_REQUESTS_VISIBLE_MS) return '';
  const isWide = layout.w > 600;
  const cell = isWide ? 11 : 5.2;
  const columns = isWide ? 12 : 15;
  const rows = Math.floor((layout.h * (isWide ? 0.5 : 0.14)) / cell);
  const corner = { x: layout.w - (isWide ? 20 : 10) - columns * cell, y: isWide ? 30 : 14 };
  const shown = Math.min(incident.failedRequestCount, rows * columns);
  const points = Array.from({ length: shown }, (_, i) => ({
    x: corner.x + ((i % columns) + 0.5) * cell,
    y: corner.y + (Math.floor(i / columns) + 1.2) * cell,
  }));
  const label = `<tspan class="bold">${incident.failedRequestCount}</tspan> failed`;
  return drawCrosses(points, cell * 0.29, cell * 0.17) + text(corner, label, 'signal');
}

// Draw a sample of the actual cluster bus packets.
export function paintPackets(state, view, layout) {
  const innerEdge = layout.ringRadius - layout.ringWidth / 2;
  const points = [];
  for (const { t, beats = [] } of state.loadSamples.slice(-5)) {
    beats.slice(0, 4).forEach(([from, to], i) => {
      const progress = (view.t - t - i * 60) / PACKET_TRAVEL_MS;
      if (progress <= 0 || progress >= 1) return;
      const sender = layout.positions.get(from);
      const receiver = layout.positions.get(to);
      if (!sender || !receiver || isDown(state.nodes.get(from))) return;
      const p = lerpPoint(sender, receiver, progress);
      // Avoid covering the text in the center.
      const distance = Math.hypot(p.x - layout.x, p.y - layout.y);
      if (distance > layout.nodeRadius * 3 && distance < innerEdge) points.push(p);
    });
  }
  return dots(points, 'var(--soft)', 4);
}
