// Animates the writes of a shard whose primary crashes, using the events from
// `lost_writes_scenario.py`. Each frame depends only on the playback time.

import {
  CHECK_ICON,
  CROSS_ICON,
  circle,
  ease,
  icon,
  lerp,
  lerpPoint,
  line,
  rect,
  shardOutline,
  shardStyle,
  stroke,
  text,
} from './svg.js';

// The slow-motion factor while the client is writing.
const SLOWDOWN = 24;
// How long the election and the final read are displayed.
const ELECTION_MS = 2000;
const FINAL_READ_MS = 1500;
const END_MS = 900;
// How long a message to or from the client is visible, in simulated time.
const CLIENT_TRAVEL_MS = 8;
const REPLICA_TRAVEL_MS = 10;

// Convert the events of a run into the data for the animation.
export function prepareAnimation(events) {
  const lastEvent = what => events.findLast(event => event.what === what);
  const [oldPrimary, successor] = events
    .filter(event => event.what === 'promoted')
    .map(event => event.n);
  const replicas = [0, 1, 2].filter(n => n !== oldPrimary);
  const writes = new Map();
  for (const { t, what, write: writeNumber, n } of events) {
    if (!writeNumber) continue;
    if (!writes.has(writeNumber)) writes.set(writeNumber, { number: writeNumber, appliedAt: {} });
    const write = writes.get(writeNumber);
    if (what === 'applied') {
      write.appliedAt[n] = t;
    } else {
      write[what] = t;
    }
  }
  const partitionAt = lastEvent('partitioned').t;
  const crashAt = lastEvent('crashed').t;
  const promotionAt = lastEvent('promoted').t;
  const readAt = lastEvent('read').t;
  const screenTimes = {
    crashAt: crashAt * SLOWDOWN,
    promotionAt: crashAt * SLOWDOWN + ELECTION_MS,
  };
  screenTimes.readAt = screenTimes.promotionAt + FINAL_READ_MS;
  const keyframes = [
    [0, 0],
    [screenTimes.crashAt, crashAt],
    [screenTimes.promotionAt, promotionAt],
    [screenTimes.readAt, readAt],
    [screenTimes.readAt + END_MS, readAt + CLIENT_TRAVEL_MS],
  ];
  return {
    oldPrimary,
    successor,
    replicas,
    writes: [...writes.values()],
    partitionAt,
    crashAt,
    promotionAt,
    readAt,
    lost: lastEvent('read').lost,
    screenTimes,
    keyframes,
    durationMs: keyframes.at(-1)[0],
  };
}

function simulatedTimeAt({ keyframes }, elapsed) {
  const next = keyframes.findIndex(([at]) => at > elapsed);
  if (next < 0) return Infinity;
  const [a, from] = keyframes[next - 1];
  const [b, to] = keyframes[next];
  return lerp(from, to, (elapsed - a) / (b - a));
}

// Draw one half of the stage: the client at the top, then the primary, then its replicas.
export function drawShard({ title, scenario }, elapsed, x, w, h) {
  const radius = Math.min(34, w * 0.11, h * 0.062);
  const fontSize = Math.max(12, radius * 0.5);
  const client = { x, y: h * 0.17 };
  const primarySpot = { x, y: h * 0.44 };
  const replicaSpots = [-1, 1].map(side => ({ x: x + side * w * 0.27, y: h * 0.74 }));
  const t = scenario ? simulatedTimeAt(scenario, elapsed) : -1;
  // The old primary moves aside for the new one.
  const crashedSpot = { x: x + w * 0.27, y: primarySpot.y };
  const scene = {
    scenario,
    t,
    radius,
    fontSize,
    client,
    primarySpot,
    replicaSpots,
    crashedSpot,
    promotionProgress: scenario ? ease((elapsed - scenario.screenTimes.promotionAt) / 900) : 0,
  };
  const heading = text({ x, y: h * 0.055 }, title, 'mid bold', Math.min(20, w * 0.052));
  return (
    heading +
    drawLinks(scene) +
    (scenario ? drawMessages(scene) : '') +
    drawClient(scene) +
    drawNodes(scene) +
    drawResult(scene, x, h)
  );
}

const isDead = ({ scenario, t }) => Boolean(scenario) && t >= scenario.crashAt;

const THIN_LINE = stroke('var(--hair)', 2);

const BROKEN_LINE = { ...stroke('var(--signal)', 2), 'stroke-dasharray': '4 6' };

function drawLinks(scene) {
  const { scenario, t, radius, client, primarySpot, replicaSpots, promotionProgress } = scene;
  let html = line(client, primarySpot, THIN_LINE);
  if (isDead(scene)) {
    if (promotionProgress !== 1) return '';
    const remaining = scenario.replicas.findIndex(n => n !== scenario.successor);
    return html + line(primarySpot, replicaSpots[remaining], THIN_LINE);
  }
  const isCut = scenario && t >= scenario.partitionAt;
  for (const spot of replicaSpots) html += line(primarySpot, spot, isCut ? BROKEN_LINE : THIN_LINE);
  if (!isCut) return html;
  for (const spot of replicaSpots) {
    html += icon(lerpPoint(primarySpot, spot, 0.6), radius * 0.7, CROSS_ICON, 'var(--signal)');
  }
  return html;
}

// --- messages in flight --------------------------------------------------------------------------

const isBetween = (t, from, to) => t > from && t < to;

function drawWrite(scene, { number, sent: sentAt, appliedAt, ok: ackedAt }) {
  const { scenario, t, radius, client, primarySpot, replicaSpots } = scene;
  function inFlight(from, to, since, until, kind) {
    if (!isBetween(t, since, until)) return '';
    return drawMessage(lerpPoint(from, to, (t - since) / (until - since)), radius, number, kind);
  }
  const executedAt = appliedAt[scenario.oldPrimary];
  let html = inFlight(client, primarySpot, sentAt - CLIENT_TRAVEL_MS, executedAt, 'request');
  for (const [i, spot] of replicaSpots.entries()) {
    const arrivedAt = appliedAt[scenario.replicas[i]] ?? Infinity;
    if (arrivedAt < Infinity) {
      html += inFlight(primarySpot, spot, executedAt, arrivedAt, 'request');
    } else if (t > executedAt) {
      // The write stops at the break in the link.
      const progress = 0.44 * ease((t - executedAt) / REPLICA_TRAVEL_MS);
      html += drawMessage(lerpPoint(primarySpot, spot, progress), radius, number, 'request');
    }
    // Only draw the acknowledgment if the primary waits for its replicas.
    if (ackedAt > arrivedAt) {
      html += inFlight(spot, primarySpot, arrivedAt, arrivedAt + REPLICA_TRAVEL_MS, 'ok');
    }
  }
  if (ackedAt === undefined) return html;
  return html + inFlight(primarySpot, client, ackedAt, ackedAt + CLIENT_TRAVEL_MS, 'ok');
}

function drawMessages(scene) {
  if (isDead(scene)) return drawFinalRead(scene);
  return scene.scenario.writes.map(write => drawWrite(scene, write)).join('');
}

// Draw the client's final read from the new primary.
function drawFinalRead({ scenario, t, radius, client, primarySpot }) {
  if (!isBetween(t, scenario.readAt - 2 * CLIENT_TRAVEL_MS, scenario.readAt + CLIENT_TRAVEL_MS)) {
    return '';
  }
  const k = (t - scenario.readAt) / CLIENT_TRAVEL_MS;
  return k < 0
    ? drawMessage(lerpPoint(client, primarySpot, 1 + k / 2), radius, '?', 'request')
    : drawMessage(lerpPoint(primarySpot, client, k), radius, '', 'ok');
}

// Draw a message: a write shows its number, and an acknowledgment shows a check mark.
function drawMessage(p, radius, label, kind) {
  const r = radius * 0.42;
  if (kind === 'ok') {
    return circle(p, r, shardStyle(0, 1.5)) + icon(p, r * 1.3, CHECK_ICON, 'var(--on)');
  }
  const disc = circle(p, r, { fill: 'var(--ink)', stroke: 'var(--paper)' });
  if (radius <= 24) return disc;
  return disc + text({ x: p.x, y: p.y + r * 0.38 }, label, 'mid bold inverse', r * 1.05);
}

// --- the state of the client and the nodes -------------------------------------------------------

// Writes arrive in order, so the latest write implies all earlier ones.
function lastWriteBy(writes, t, timeOf) {
  return Math.max(0, ...writes.filter(write => timeOf(write) <= t).map(write => write.number));
}

function formatWriteRange(last) {
  if (!last) return 'nothing';
  return last > 1 ? `1–${last}` : '1';
}

function drawLabel(p, label, size, className = '') {
  return text(p, label, `mid bold halo ${className}`, size);
}

function drawClient({ scenario, t, radius, fontSize, client }) {
  const { x, y } = client;
  const height = radius * 1.5;
  const style = { rx: 6, fill: 'var(--raised)', ...stroke('var(--ink)', 2) };
  const box = rect(client, radius * 2.6, height, style);
  const name = text({ x, y: y + fontSize * 0.36 }, 'client', 'mid bold', fontSize);
  const lastAcked = lastWriteBy(scenario?.writes ?? [], t, write => write.ok + CLIENT_TRAVEL_MS);
  if (!lastAcked) return box + name;
  const caption = `got an OK for ${formatWriteRange(lastAcked)}`;
  return box + name + drawLabel({ x, y: y - height / 2 - fontSize * 0.7 }, caption, fontSize);
}

function drawNodeNumber(p, r, number, color) {
  return text({ x: p.x, y: p.y + r * 0.34 }, number, `number mid ${color}`, r * 0.95);
}

function drawNode(p, r, number, isReplica) {
  const disc = circle(p, r, shardStyle(0, 2));
  if (!isReplica) return disc + drawNodeNumber(p, r, number, 'on');
  const hole = circle(p, r * 0.74, { fill: 'var(--paper)', stroke: shardOutline(0) });
  return disc + hole + drawNodeNumber(p, r, number, '');
}

// Draw the range of writes that node `n` has applied, below the node.
function drawContents({ scenario, t, fontSize }, p, r, n) {
  const last = lastWriteBy(scenario?.writes ?? [], t, write => write.appliedAt[n]);
  const label = scenario ? `has ${formatWriteRange(last)}` : '';
  return drawLabel({ x: p.x, y: p.y + r + fontSize * 1.3 }, label, fontSize);
}

function drawOldPrimary(scene) {
  const { scenario, radius, primarySpot, crashedSpot, promotionProgress } = scene;
  if (!isDead(scene)) {
    const contents = drawContents(scene, primarySpot, radius, scenario?.oldPrimary);
    return drawNode(primarySpot, radius, 1, false) + contents;
  }
  const p = lerpPoint(primarySpot, crashedSpot, promotionProgress);
  const outline = { ...stroke('var(--signal)', 2.5), 'stroke-dasharray': '5 4' };
  const disc = circle(p, radius, { fill: 'var(--paper)', ...outline });
  return disc + drawNodeNumber(p, radius, 1, 'signal');
}

function drawReplica(scene, spot, i) {
  const { scenario, radius, primarySpot, promotionProgress } = scene;
  const n = scenario?.replicas[i];
  const progress = scenario && n === scenario.successor ? promotionProgress : 0;
  const p = lerpPoint(spot, primarySpot, progress);
  const r = lerp(radius * 0.85, radius, progress);
  return drawNode(p, r, i + 2, progress <= 0.5) + drawContents(scene, p, r, n);
}

function drawNodes(scene) {
  const replicas = scene.replicaSpots.map((spot, i) => drawReplica(scene, spot, i));
  return drawOldPrimary(scene) + replicas.join('');
}

function drawResult({ scenario, t }, x, h) {
  const size = Math.max(22, h * 0.07);
  if (!scenario) return text({ x, y: h * 0.62 }, '?', 'mid bold halo', size);
  if (t < scenario.readAt + CLIENT_TRAVEL_MS) return '';
  return text(
    { x, y: h * 0.93 },
    `${scenario.lost} lost`,
    `mid bold halo ${scenario.lost ? 'signal' : ''}`,
    size,
  );
}
