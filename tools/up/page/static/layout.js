// Computes the layout. Client traffic is drawn outside the ring, and node-to-node traffic inside.

import { slotCountOf } from './nodes.js';
import { SLOT_COUNT, rangesOf } from './slots.js';
import { polarPoint } from './svg.js';

export const slotAngle = slot => (slot / SLOT_COUNT) * 2 * Math.PI - Math.PI / 2;

export function computeLayout(state, { w, h }) {
  const primaries = [...state.nodes.values()].filter(node => !node.primary);
  const replicaCount = state.nodes.size - primaries.length;
  const maxRadius = Math.max(60, Math.min(w / 2 - 4, h / 2 - 10));
  // Leave room for a client between adjacent nodes.
  const nodeRadius = Math.min(
    Math.max(maxRadius * 0.105, 17),
    (2 * Math.PI * maxRadius * 0.9) / (3 * primaries.length || 1),
  );
  const ringWidth = Math.max(nodeRadius * 1.05, maxRadius * 0.06);
  const primaryOrbit = maxRadius - nodeRadius;
  const ringRadius = primaryOrbit - nodeRadius * 1.3 - ringWidth / 2;
  const replicaRadius = Math.min(
    nodeRadius * 0.78,
    (Math.PI * (ringRadius - ringWidth / 2) * 0.8) / (replicaCount || 1) - 2,
  );
  const replicaOrbit = ringRadius - ringWidth / 2 - replicaRadius * 1.4;
  const layout = {
    w,
    h,
    x: w / 2,
    y: h / 2,
    maxRadius,
    nodeRadius,
    ringWidth,
    primaryOrbit,
    ringRadius,
    replicaRadius,
    replicaOrbit,
  };
  layout.primaryAngles = spreadPrimaries(state, primaries, (2 * nodeRadius + 6) / primaryOrbit);
  layout.positions = positionNodes(state, layout);
  return layout;
}

// Place each primary at the middle of its widest slot range, then push overlapping primaries apart.
function spreadPrimaries(state, primaries, minGap) {
  const owners = primaries
    .map(node => {
      const widest = rangesOf(state.slotMap, node.n).sort(
        (a, b) => b.last - b.first - a.last + a.first,
      )[0];
      return {
        n: node.n,
        angle: widest ? slotAngle((widest.first + widest.last) / 2) : slotAngle(SLOT_COUNT - 1),
      };
    })
    .sort((a, b) => a.angle - b.angle);
  for (let iteration = 0; iteration < 40 && owners.length > 1; iteration++) {
    owners.forEach((owner, k) => {
      const next = owners[(k + 1) % owners.length];
      const gap = next.angle - owner.angle + (k + 1 === owners.length ? 2 * Math.PI : 0);
      if (gap >= minGap) return;
      owner.angle -= (minGap - gap) / 2;
      next.angle += (minGap - gap) / 2;
    });
  }
  return owners;
}

function positionNodes(state, layout) {
  const positions = new Map();
  const step = (2 * layout.replicaRadius + 6) / layout.replicaOrbit;
  const firstOffset = Math.min(
    (layout.nodeRadius * 2.7) / layout.replicaOrbit,
    Math.PI / layout.primaryAngles.length / 2,
  );
  const candidates = [...state.nodes.values()].filter(node => node.candidateFor);
  for (const { n, angle } of layout.primaryAngles) {
    positions.set(n, {
      ...polarPoint(layout, layout.primaryOrbit, angle),
      angle,
      r: layout.nodeRadius,
    });
    const replicas = [...state.nodes.values()].filter(node => node.primary === n);
    replicas.forEach((node, i) => {
      // Keep the path from the slots to the center clear for votes.
      const replicaAngle = angle + (i % 2 ? -1 : 1) * (firstOffset + Math.floor(i / 2) * step);
      positions.set(node.n, {
        ...polarPoint(layout, layout.replicaOrbit, replicaAngle),
        angle: replicaAngle,
        r: layout.replicaRadius,
      });
    });
  }
  // Candidates move to the center.
  candidates.forEach((node, i) => {
    const offset = (i - (candidates.length - 1) / 2) * layout.nodeRadius * 5;
    positions.set(node.n, {
      ...positions.get(node.n),
      x: layout.x + offset,
      y: layout.y,
      r: layout.nodeRadius * 1.3,
    });
  });
  return positions;
}

// Return the request paths, which lead from the midpoint between two primaries to each of them.
export function requestPaths(state, layout) {
  const owners = layout.primaryAngles.filter(({ n }) => slotCountOf(state, n));
  return owners.flatMap((owner, i) => {
    const next = owners[(i + 1) % owners.length];
    const gap = next.angle - owner.angle + (i + 1 === owners.length ? 2 * Math.PI : 0);
    const clientAngle = owner.angle + gap / 2;
    return [
      { clientAngle, n: owner.n, nodeAngle: owner.angle, gap },
      { clientAngle, n: next.n, nodeAngle: owner.angle + gap, gap },
    ];
  });
}
