// Animates failure reports and votes, which travel from each primary's slots to the center.

import { isDown, slotCountOf } from './nodes.js';
import {
  CHECK_ICON,
  circle,
  coord,
  ease,
  icon,
  lerp,
  line,
  polarPoint,
  shardFill,
  shardLine,
  shardStyle,
  stroke,
  text,
} from './svg.js';

const TRAVEL_MS = 850;

// How long a failure report stays visible if nothing else happens.
const REPORT_VISIBLE_MS = 3000;

// Return the primary that was recently suspected or marked as failed, if any.
export function suspectedPrimary(state, view) {
  const isRecent = node =>
    view.t - (node.failedAt || node.failureReports.at(-1).t) < REPORT_VISIBLE_MS;
  return [...state.nodes.values()].findLast(
    node =>
      isDown(node) && node.failureReports.length && slotCountOf(state, node.n) && isRecent(node),
  );
}
export const candidatesOf = state => [...state.nodes.values()].filter(node => node.candidateFor);

export function paintElection(state, view, layout) {
  const candidates = candidatesOf(state);
  if (candidates.length) {
    const draw = node => drawVoteRequest(node, view, layout) + drawVotes(state, node, view, layout);
    return candidates.map(draw).join('');
  }
  const suspect = suspectedPrimary(state, view);
  if (!suspect) return '';
  return suspect.failureReports
    .map(report => drawFailureReport(suspect, report, view, layout))
    .join('');
}

// Return the position of a report or vote between its sender's slots and `center`.
function messagePosition({ by, t }, center, stopDistance, count, view, layout) {
  const angle = layout.positions.get(by).angle;
  // Shrink the markers when there are many, so that they fit.
  const r = Math.min(layout.nodeRadius * 0.8, (Math.PI * stopDistance) / Math.max(3, count));
  const from = polarPoint(layout, layout.ringRadius - layout.ringWidth / 2, angle);
  const distance = Math.hypot(from.x - center.x, from.y - center.y);
  const progress = lerp(1, (stopDistance + r) / distance, ease(view.elapsedSince(t) / TRAVEL_MS));
  const p = { x: lerp(center.x, from.x, progress), y: lerp(center.y, from.y, progress) };
  return { from, p, r };
}

function drawFailureReport(node, report, view, layout) {
  const count = node.failureReports.length;
  const stopDistance = layout.nodeRadius * 2.05;
  const { from, p, r } = messagePosition(report, layout, stopDistance, count, view, layout);
  const outline = stroke('var(--signal)', 3);
  const trail = line(from, p, { ...outline, 'stroke-dasharray': '4 6' });
  const disc = circle(p, r, { fill: node.failedAt ? 'var(--signal)' : 'var(--paper)', ...outline });
  const symbol = node.failedAt ? '!' : '?';
  const color = node.failedAt ? 'inverse' : 'signal';
  return trail + disc + text({ x: p.x, y: p.y + r * 0.5 }, symbol, `mid bold ${color}`, r * 1.4);
}

function drawVotes(state, node, view, layout) {
  const { nodeRadius } = layout;
  const center = layout.positions.get(node.n);
  const count = node.votes.length;
  let html = '';
  for (const vote of node.votes) {
    const { shard } = state.nodes.get(vote.by);
    const { from, p, r } = messagePosition(vote, center, nodeRadius * 1.45, count, view, layout);
    html += shardLine(from, p, r * 0.88, shard);
    html += circle(p, r, shardStyle(shard, 2));
    html += icon(p, r * 1.3, CHECK_ICON, 'var(--on)');
    // Draw a ripple when a vote arrives.
    const progress = (view.elapsedSince(vote.t) - TRAVEL_MS) / 800;
    html += drawRipple(center, progress, nodeRadius * 1.3, nodeRadius * 4.3, shardFill(shard), 9);
  }
  return html;
}

function drawVoteRequest(node, view, layout) {
  const center = layout.positions.get(node.n);
  const innerEdge = layout.ringRadius - layout.ringWidth / 2;
  // The vote request is a broadcast.
  const ripples = [900, 1250].map(delay => {
    const progress = (view.elapsedSince(node.votesRequestedAt) - delay) / 1100;
    return drawRipple(
      center,
      progress,
      layout.nodeRadius * 1.3,
      innerEdge,
      shardFill(node.shard),
      3,
    );
  });
  return ripples.join('');
}

function drawRipple(center, progress, from, to, color, width) {
  if (progress <= 0 || progress >= 1) return '';
  const style = { fill: 'none', ...stroke(color, coord(width * (1 - progress))) };
  return circle(center, lerp(from, to, progress), style);
}
