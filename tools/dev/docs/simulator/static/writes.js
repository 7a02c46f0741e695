// Animates the writes of a shard whose primary crashes, using the events from
// `lost_writes_scenario.py`. Each frame depends only on the playback time.

import { CROSS, TICK, circle, ease, f1, fill, mix, rim, sign, text, way } from './shapes.js';

// The slow-motion factor while the client is writing.
const SLOW = 24;
// How long the election and the final read are displayed.
const ELECTION_MS = 2000;
const QUESTION_MS = 1500;
const END_MS = 900;
// How long a message to or from the client is visible, in simulated time.
const TRIP = 8;
const TRAVEL = 10;

// Convert the events of a run into the data for the animation.
export function readStory(events) {
  const when = what => events.findLast(event => event.what === what);
  const [first, successor] = events.filter(event => event.what === 'led').map(event => event.n);
  const copies = [0, 1, 2].filter(n => n !== first);
  const writes = new Map();
  for (const { t, what, w, n } of events) {
    if (!w) continue;
    const write = writes.get(w) ?? writes.set(w, { w, has: {} }).get(w);
    if (what === 'has') write.has[n] = t;
    else write[what] = t;
  }
  const [cut, dies, led, reads] = ['cut', 'dies', 'led', 'reads'].map(what => when(what).t);
  const shown = { dies: dies * SLOW, led: dies * SLOW + ELECTION_MS };
  shown.reads = shown.led + QUESTION_MS;
  const knots = [[0, 0], [shown.dies, dies], [shown.led, led], [shown.reads, reads], [shown.reads + END_MS, reads + TRIP]];
  return { first, successor, copies, writes: [...writes.values()], cut, dies, led, reads, lost: when('reads').lost, shown, knots, lasts: knots.at(-1)[0] };
}

function momentAt({ knots }, passed) {
  const next = knots.findIndex(([at]) => at > passed);
  if (next < 0) return Infinity;
  const [[a, from], [b, to]] = [knots[next - 1], knots[next]];
  return mix(from, to, (passed - a) / (b - a));
}

// Draw one half of the stage: the client at the top, then the primary, then its replicas.
export function drawShard({ title, story }, passed, x, w, h) {
  const d = Math.min(34, w * 0.11, h * 0.062);
  const small = Math.max(12, d * 0.5);
  const client = { x, y: h * 0.17 };
  const top = { x, y: h * 0.44 };
  const low = [-1, 1].map(side => ({ x: x + side * w * 0.27, y: h * 0.74 }));
  const t = story ? momentAt(story, passed) : -1;
  // The old primary moves aside for the new one.
  const aside = { x: x + w * 0.27, y: top.y };
  const scene = { story, t, d, small, client, top, low, aside, out: story ? ease((passed - story.shown.led) / 900) : 0 };
  const head = text({ x, y: h * 0.055 }, title, 'mid bold', Math.min(20, w * 0.052));
  return head + wires(scene) + (story ? travellers(scene) : '') + people(scene) + nodes(scene) + verdict(scene, x, h);
}

const isDead = ({ story, t }) => Boolean(story) && t >= story.dies;
const line = (p, q, look) => `<path d="M${f1(p.x)} ${f1(p.y)}L${f1(q.x)} ${f1(q.y)}" ${look}/>`;
const HAIR = 'stroke="var(--hair)" stroke-width="2"';

function wires(scene) {
  const { story, t, d, client, top, low, out } = scene;
  if (isDead(scene)) return out === 1 ? line(client, top, HAIR) + line(top, low[story.copies.findIndex(n => n !== story.successor)], HAIR) : '';
  const isCut = story && t >= story.cut;
  const copies = low.map(copy => line(top, copy, isCut ? 'stroke="var(--signal)" stroke-width="2" stroke-dasharray="4 6"' : HAIR));
  const breaks = isCut ? low.map(copy => sign(way(top, copy, 0.6), d * 0.7, CROSS, 'var(--signal)')) : [];
  return line(client, top, HAIR) + copies.join('') + breaks.join('');
}

// --- messages in flight --------------------------------------------------------------------------

const isBetween = (t, from, to) => t > from && t < to;

function travellers(scene) {
  const { story, t, d, client, top, low } = scene;
  if (isDead(scene)) return question(scene);
  let html = '';
  for (const { w, asks, has, ok } of story.writes) {
    const done = has[story.first];
    const go = (from, to, since, until, look) => isBetween(t, since, until) && (html += bead(way(from, to, (t - since) / (until - since)), d, w, look));
    go(client, top, asks - TRIP, done, 'asks');
    story.copies.forEach((n, i) => {
      const until = has[n] ?? Infinity;
      if (until < Infinity) go(top, low[i], done, until, 'asks');
      // The write stops at the break in the link.
      else if (t > done) html += bead(way(top, low[i], 0.44 * ease((t - done) / TRAVEL)), d, w, 'asks');
      // Only draw the acknowledgment if the primary waits for its replicas.
      if (ok > until) go(low[i], top, until, until + TRAVEL, 'ok');
    });
    if (ok !== undefined) go(top, client, ok, ok + TRIP, 'ok');
  }
  return html;
}

// Draw the client's final read from the new primary.
function question({ story, t, d, client, top }) {
  if (!isBetween(t, story.reads - 2 * TRIP, story.reads + TRIP)) return '';
  const k = (t - story.reads) / TRIP;
  return k < 0 ? bead(way(client, top, 1 + k / 2), d, '?', 'asks') : bead(way(top, client, k), d, '', 'ok');
}

// Draw a message: a write shows its number, and an acknowledgment shows a check mark.
function bead(p, d, words, look) {
  const r = d * 0.42;
  if (look === 'ok') return circle(p, r, `fill="${fill(0)}" stroke="${rim(0)}" stroke-width="1.5"`) + sign(p, r * 1.3, TICK, 'var(--on)');
  return circle(p, r, 'fill="var(--ink)" stroke="var(--paper)"') + (d > 24 ? text({ x: p.x, y: p.y + r * 0.38 }, words, 'mid bold inverse', r * 1.05) : '');
}

// --- the state of the client and the nodes -------------------------------------------------------

// Writes arrive in order, so the latest write implies all earlier ones.
const upTo = (writes, t, when) => Math.max(0, ...writes.filter(write => when(write) <= t).map(write => write.w));
const range = last => (last > 1 ? `1–${last}` : last ? '1' : 'nothing');

function label(p, words, size, look = '') {
  return text(p, words, `mid bold halo ${look}`, size);
}

function people({ story, t, d, small, client }) {
  const [w, h] = [d * 2.6, d * 1.5];
  const box = `<rect x="${f1(client.x - w / 2)}" y="${f1(client.y - h / 2)}" width="${f1(w)}" height="${f1(h)}" rx="6" fill="var(--raised)" stroke="var(--ink)" stroke-width="2"/>`;
  const heard = story ? upTo(story.writes, t, write => write.ok + TRIP) : 0;
  const says = heard ? label({ x: client.x, y: client.y - h / 2 - small * 0.7 }, `got an OK for ${range(heard)}`, small) : '';
  return box + text({ x: client.x, y: client.y + small * 0.36 }, 'client', 'mid bold', small) + says;
}

function nodes(scene) {
  const { story, t, d, small, top, low, aside, out } = scene;
  const has = n => (story ? `has ${range(upTo(story.writes, t, write => write.has[n]))}` : '');
  const disc = (p, number, r, isCopy) =>
    circle(p, r, `fill="${fill(0)}" stroke="${rim(0)}" stroke-width="2"`) +
    (isCopy ? circle(p, r * 0.74, `fill="var(--paper)" stroke="${rim(0)}"`) : '') +
    text({ x: p.x, y: p.y + r * 0.34 }, number, `number mid ${isCopy ? '' : 'on'}`, r * 0.95);
  const copies = low.map((place, i) => {
    const n = story?.copies[i];
    const isSuccessor = story && n === story.successor;
    const p = isSuccessor ? way(place, top, out) : place;
    const r = isSuccessor ? mix(d * 0.85, d, out) : d * 0.85;
    return disc(p, i + 2, r, !(isSuccessor && out > 0.5)) + label({ x: p.x, y: p.y + r + small * 1.3 }, has(n), small);
  });
  if (!isDead(scene)) return disc(top, 1, d) + label({ x: top.x, y: top.y + d + small * 1.3 }, has(story?.first), small) + copies.join('');
  const p = way(top, aside, out);
  const gone = circle(p, d, 'fill="var(--paper)" stroke="var(--signal)" stroke-width="2.5" stroke-dasharray="5 4"') + text({ x: p.x, y: p.y + d * 0.34 }, 1, 'number mid signal', d * 0.95);
  return gone + copies.join('');
}

function verdict({ story, t }, x, h) {
  const size = Math.max(22, h * 0.07);
  if (!story) return text({ x, y: h * 0.62 }, '?', 'mid bold halo', size);
  if (t < story.reads + TRIP) return '';
  return text({ x, y: h * 0.93 }, `${story.lost} lost`, `mid bold halo ${story.lost ? 'signal' : ''}`, size);
}
