// Animates failure reports and votes, which travel from each primary's slots to the center.

import { isDown, slotCountOf } from './nodes.js';
import {
  CHECK_ICON,
  circle,
  coord,
  ease,
  icon,
  lerp,
  polarPoint,
  shardFill,
  shardLine,
  shardOutline,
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
    return candidates
      .map(node => drawVoteRequest(node, view, layout) + drawVotes(state, node, view, layout))
      .join('');
  }
  const suspect = suspectedPrimary(state, view);
  return suspect
    ? suspect.failureReports
        .map(report => drawFailureReport(suspect, report, view, layout))
        .join('')
    : '';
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
  const { from, p, r } = messagePosition(
    report,
    layout,
    layout.nodeRadius * 2.05,
    node.failureReports.length,
    view,
    layout,
  );
  const background = node.failedAt ? 'var(--signal)' : 'var(--paper)';
  return (
    `<path d="M${coord(from.x)} ${coord(from.y)}L${coord(p.x)} ${coord(p.y)}" stroke="var(--signal)" stroke-width="3" stroke-dasharray="4 6"/>` +
    circle(p, r, `fill="${background}" stroke="var(--signal)" stroke-width="3"`) +
    text(
      { x: p.x, y: p.y + r * 0.5 },
      node.failedAt ? '!' : '?',
      `mid bold ${node.failedAt ? 'inverse' : 'signal'}`,
      r * 1.4,
    )
  );
}

function drawVotes(state, node, view, layout) {
  const center = layout.positions.get(node.n);
  let html = '';
  for (const vote of node.votes) {
    const { shard } = state.nodes.get(vote.by);
    const { from, p, r } = messagePosition(
      vote,
      center,
      layout.nodeRadius * 1.45,
      node.votes.length,
      view,
      layout,
    );
    html +=
      shardLine(from, p, r * 0.88, shard) +
      circle(p, r, `fill="${shardFill(shard)}" stroke="${shardOutline(shard)}" stroke-width="2"`) +
      icon(p, r * 1.3, CHECK_ICON, 'var(--on)');
    // Draw a ripple when a vote arrives.
    html += drawRipple(
      center,
      (view.elapsedSince(vote.t) - TRAVEL_MS) / 800,
      layout.nodeRadius * 1.3,
      layout.nodeRadius * 4.3,
      shardFill(shard),
      9,
    );
  }
  return html;
}

function drawVoteRequest(node, view, layout) {
  const center = layout.positions.get(node.n);
  // The vote request is a broadcast.
  const ripples = [900, 1250].map(delay =>
    drawRipple(
      center,
      (view.elapsedSince(node.votesRequestedAt) - delay) / 1100,
      layout.nodeRadius * 1.3,
      layout.ringRadius - layout.ringWidth / 2,
      shardFill(node.shard),
      3,
    ),
  );
  return ripples.join('');
}

function drawRipple(center, progress, from, to, color, width) {
  if (progress <= 0 || progress >= 1) return '';
  return circle(
    center,
    lerp(from, to, progress),
    `fill="none" stroke="${color}" stroke-width="${coord(width * (1 - progress))}"`,
  );
}
