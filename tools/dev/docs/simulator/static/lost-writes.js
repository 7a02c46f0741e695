// Animates the writes of a shard whose primary crashes, using the events from
// `lost_writes_scenario.py`. Each frame depends only on the playback time.

import {
  CHECK_ICON,
  CROSS_ICON,
  circle,
  coord,
  ease,
  icon,
  lerp,
  lerpPoint,
  shardFill,
  shardOutline,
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
    const write =
      writes.get(writeNumber) ??
      writes.set(writeNumber, { number: writeNumber, appliedAt: {} }).get(writeNumber);
    if (what === 'applied') {
      write.appliedAt[n] = t;
    } else {
      write[what] = t;
    }
  }
  const [partitionAt, crashAt, promotionAt, readAt] = [
    'partitioned',
    'crashed',
    'promoted',
    'read',
  ].map(what => lastEvent(what).t);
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
  const [[a, from], [b, to]] = [keyframes[next - 1], keyframes[next]];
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

function line(p, q, attributes) {
  return `<path d="M${coord(p.x)} ${coord(p.y)}L${coord(q.x)} ${coord(q.y)}" ${attributes}/>`;
}

const THIN_LINE = 'stroke="var(--hair)" stroke-width="2"';

function drawLinks(scene) {
  const { scenario, t, radius, client, primarySpot, replicaSpots, promotionProgress } = scene;
  if (isDead(scene)) {
    return promotionProgress === 1
      ? line(client, primarySpot, THIN_LINE) +
          line(
            primarySpot,
            replicaSpots[scenario.replicas.findIndex(n => n !== scenario.successor)],
            THIN_LINE,
          )
      : '';
  }
  const isCut = scenario && t >= scenario.partitionAt;
  const links = replicaSpots.map(replica =>
    line(
      primarySpot,
      replica,
      isCut ? 'stroke="var(--signal)" stroke-width="2" stroke-dasharray="4 6"' : THIN_LINE,
    ),
  );
  const breaks = isCut
    ? replicaSpots.map(replica =>
        icon(lerpPoint(primarySpot, replica, 0.6), radius * 0.7, CROSS_ICON, 'var(--signal)'),
      )
    : [];
  return line(client, primarySpot, THIN_LINE) + links.join('') + breaks.join('');
}

// --- messages in flight --------------------------------------------------------------------------

const isBetween = (t, from, to) => t > from && t < to;

function drawMessages(scene) {
  const { scenario, t, radius, client, primarySpot, replicaSpots } = scene;
  if (isDead(scene)) return drawFinalRead(scene);
  let html = '';
  for (const { number: writeNumber, sent: sentAt, appliedAt, ok: ackedAt } of scenario.writes) {
    const executedAt = appliedAt[scenario.oldPrimary];
    const drawInFlight = (from, to, since, until, kind) =>
      isBetween(t, since, until) &&
      (html += drawMessage(
        lerpPoint(from, to, (t - since) / (until - since)),
        radius,
        writeNumber,
        kind,
      ));
    drawInFlight(client, primarySpot, sentAt - CLIENT_TRAVEL_MS, executedAt, 'request');
    scenario.replicas.forEach((n, i) => {
      const until = appliedAt[n] ?? Infinity;
      if (until < Infinity) {
        drawInFlight(primarySpot, replicaSpots[i], executedAt, until, 'request');
      }
      // The write stops at the break in the link.
      else if (t > executedAt) {
        html += drawMessage(
          lerpPoint(
            primarySpot,
            replicaSpots[i],
            0.44 * ease((t - executedAt) / REPLICA_TRAVEL_MS),
          ),
          radius,
          writeNumber,
          'request',
        );
      }
      // Only draw the acknowledgment if the primary waits for its replicas.
      if (ackedAt > until) {
        drawInFlight(replicaSpots[i], primarySpot, until, until + REPLICA_TRAVEL_MS, 'ok');
      }
    });
    if (ackedAt !== undefined) {
      drawInFlight(primarySpot, client, ackedAt, ackedAt + CLIENT_TRAVEL_MS, 'ok');
    }
  }
  return html;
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
    return (
      circle(p, r, `fill="${shardFill(0)}" stroke="${shardOutline(0)}" stroke-width="1.5"`) +
      icon(p, r * 1.3, CHECK_ICON, 'var(--on)')
    );
  }
  return (
    circle(p, r, 'fill="var(--ink)" stroke="var(--paper)"') +
    (radius > 24 ? text({ x: p.x, y: p.y + r * 0.38 }, label, 'mid bold inverse', r * 1.05) : '')
  );
}

// --- the state of the client and the nodes -------------------------------------------------------

// Writes arrive in order, so the latest write implies all earlier ones.
function lastWriteBy(writes, t, timeOf) {
  return Math.max(0, ...writes.filter(write => timeOf(write) <= t).map(write => write.number));
}

const formatWriteRange = last => (last > 1 ? `1–${last}` : last ? '1' : 'nothing');

function drawLabel(p, label, size, className = '') {
  return text(p, label, `mid bold halo ${className}`, size);
}

function drawClient({ scenario, t, radius, fontSize, client }) {
  const [w, h] = [radius * 2.6, radius * 1.5];
  const box = `<rect x="${coord(client.x - w / 2)}" y="${coord(client.y - h / 2)}" width="${coord(w)}" height="${coord(h)}" rx="6" fill="var(--raised)" stroke="var(--ink)" stroke-width="2"/>`;
  const lastAcked = scenario
    ? lastWriteBy(scenario.writes, t, write => write.ok + CLIENT_TRAVEL_MS)
    : 0;
  const caption = lastAcked
    ? drawLabel(
        { x: client.x, y: client.y - h / 2 - fontSize * 0.7 },
        `got an OK for ${formatWriteRange(lastAcked)}`,
        fontSize,
      )
    : '';
  return (
    box +
    text({ x: client.x, y: client.y + fontSize * 0.36 }, 'client', 'mid bold', fontSize) +
    caption
  );
}

function drawNodes(scene) {
  const {
    scenario,
    t,
    radius,
    fontSize,
    primarySpot,
    replicaSpots,
    crashedSpot,
    promotionProgress,
  } = scene;
  const contentsOf = n =>
    scenario
      ? `has ${formatWriteRange(lastWriteBy(scenario.writes, t, write => write.appliedAt[n]))}`
      : '';
  const disc = (p, number, r, isReplica) =>
    circle(p, r, `fill="${shardFill(0)}" stroke="${shardOutline(0)}" stroke-width="2"`) +
    (isReplica ? circle(p, r * 0.74, `fill="var(--paper)" stroke="${shardOutline(0)}"`) : '') +
    text({ x: p.x, y: p.y + r * 0.34 }, number, `number mid ${isReplica ? '' : 'on'}`, r * 0.95);
  const replicas = replicaSpots.map((spot, i) => {
    const n = scenario?.replicas[i];
    const isSuccessor = scenario && n === scenario.successor;
    const p = isSuccessor ? lerpPoint(spot, primarySpot, promotionProgress) : spot;
    const r = isSuccessor ? lerp(radius * 0.85, radius, promotionProgress) : radius * 0.85;
    return (
      disc(p, i + 2, r, !(isSuccessor && promotionProgress > 0.5)) +
      drawLabel({ x: p.x, y: p.y + r + fontSize * 1.3 }, contentsOf(n), fontSize)
    );
  });
  if (!isDead(scene)) {
    return (
      disc(primarySpot, 1, radius) +
      drawLabel(
        { x: primarySpot.x, y: primarySpot.y + radius + fontSize * 1.3 },
        contentsOf(scenario?.oldPrimary),
        fontSize,
      ) +
      replicas.join('')
    );
  }
  const p = lerpPoint(primarySpot, crashedSpot, promotionProgress);
  const crashedNode =
    circle(
      p,
      radius,
      'fill="var(--paper)" stroke="var(--signal)" stroke-width="2.5" stroke-dasharray="5 4"',
    ) + text({ x: p.x, y: p.y + radius * 0.34 }, 1, 'number mid signal', radius * 0.95);
  return crashedNode + replicas.join('');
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
