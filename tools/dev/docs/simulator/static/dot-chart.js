// Illustrates a lesson's result as a chart of dots, each representing a key, a client or a request.
// Some of the dots fall through to the undesirable outcome.

import { $, reducedMotion, setHtml } from './dom.js';
import {
  clamp01,
  coord,
  dots,
  ease,
  lerp,
  rect,
  shardFill,
  shardOutline,
  shardStyle,
  stroke,
  text,
} from './svg.js';

const COLUMNS = 36;
// The time over which the dots are released, and the travel time of each dot.
const RELEASE_MS = 2400;
const TRAVEL_MS = 900;

// Return the indexes of all dots in a deterministic pseudorandom order.
function shuffledIndexes(total) {
  const hash = i => (i * 7919) % 1009;
  return Array.from({ length: total }, (_, i) => i).sort((a, b) => hash(a) - hash(b));
}

export class DotChart {
  constructor() {
    this.panels = [];
    this.size = { width: 0, height: 0 };
    new ResizeObserver(([{ contentRect }]) => {
      this.size = contentRect;
      this.paint();
    }).observe($('dot-chart'));
  }

  // Show two idle panels side by side. `options.outcomes` labels where dots stop and where they
  // fall through to. Other kinds of illustration provide their own `options.draw`.
  open(titles, options) {
    this.panels = titles.map(title => ({
      title,
      total: options.dotCount,
      durationMs: RELEASE_MS + TRAVEL_MS,
      draw: drawDots,
      ...options,
    }));
    this.paint();
  }

  // Animate one panel: `badCount` of the `total` dots fall through, and `result` is the measured
  // value.
  animate(panel, outcome) {
    Object.assign(this.panels[panel], outcome, { startedAt: performance.now() });
    this.play();
  }

  play() {
    // Check before painting, which takes time, to ensure that the last frame shows the final state.
    const isMoving = this.panels.some(
      ({ startedAt, durationMs }) =>
        startedAt !== undefined && performance.now() - startedAt < durationMs,
    );
    this.paint();
    cancelAnimationFrame(this.frame);
    if (isMoving && !reducedMotion.matches) this.frame = requestAnimationFrame(() => this.play());
  }

  paint() {
    const { width: w, height: h } = this.size;
    if (!w || !this.panels.length) return;
    const panelWidth = w / this.panels.length;
    const elapsed = ({ startedAt }) =>
      reducedMotion.matches ? Infinity : performance.now() - startedAt;
    const panels = this.panels.map((panel, i) =>
      panel.draw(panel, elapsed(panel), panelWidth * (i + 0.5), panelWidth, h),
    );
    const divider = `<path d="M${coord(panelWidth)} 24V${h - 24}" stroke="var(--hair)"/>`;
    setHtml($('dot-chart'), panels.join('') + divider);
  }
}

function resultLabel({ badCount, result }, isFinished) {
  if (!badCount) return '?';
  return isFinished ? result : '…';
}

function drawDots(panel, elapsed, x, w, h) {
  const { title, total, outcomes, counts, badCount } = panel;
  const cell = Math.min(14, (w * 0.86) / COLUMNS);
  const boxWidth = Math.min(w * 0.88, cell * COLUMNS + 24);
  const boxHeight = Math.max(26, h * 0.055);
  const boxY = { good: h * 0.5, bad: h * 0.93 };
  const fontSize = Math.max(12, boxHeight * 0.42);

  // Return the position of a dot in a grid that grows down (1) or up (-1) from `y`.
  function gridPosition(index, y, direction) {
    const column = (index % COLUMNS) - (COLUMNS - 1) / 2;
    const row = Math.floor(index / COLUMNS) + 0.5;
    return { x: x + column * cell, y: y + direction * row * cell };
  }

  function drawBox(y, style, label, color) {
    const box = rect({ x, y }, boxWidth, boxHeight, { rx: coord(boxHeight / 2), ...style });
    return box + text({ x, y: y + fontSize * 0.36 }, label, `mid ${color}`, fontSize);
  }

  const points = { waiting: [], good: [], bad: [] };
  const released = { good: 0, bad: 0 };
  let arrivedCount = 0;
  // Spread the dots that fall through evenly among the rest.
  const badCountAmong = count => Math.floor((count * badCount) / total);
  shuffledIndexes(total).forEach((i, order) => {
    const kind = badCountAmong(order + 1) > badCountAmong(order) ? 'bad' : 'good';
    const from = gridPosition(i, h * 0.1, 1);
    const to = gridPosition(released[kind], boxY[kind] - boxHeight / 2 - 4, -1);
    released[kind]++;
    const progress = badCount ? clamp01((elapsed - (RELEASE_MS * order) / total) / TRAVEL_MS) : 0;
    if (progress === 1) arrivedCount++;
    points[progress ? kind : 'waiting'].push({
      x: lerp(from.x, to.x, ease(progress)),
      y: lerp(from.y, to.y, progress * progress),
    });
  });

  const result = resultLabel(panel, arrivedCount === total);
  const resultColor = badCount > 1 && counts !== 'stopped' ? 'signal' : '';
  const resultY = boxY.good + boxHeight / 2 + h * 0.11;
  return (
    text({ x, y: h * 0.055 }, title, 'mid bold', Math.min(20, w * 0.052)) +
    drawBox(boxY.good, shardStyle(0, 2), outcomes[0], 'on') +
    drawBox(boxY.bad, { fill: 'var(--raised)', ...stroke('var(--ink)', 2) }, outcomes[1], 'bold') +
    dots(points.waiting, 'var(--soft)', cell * 0.7) +
    dots(points.good, shardOutline(0), cell * 0.78) +
    dots(points.good, shardFill(0), cell * 0.62) +
    dots(points.bad, 'var(--signal)', cell * 0.74) +
    text({ x, y: resultY }, result, `mid bold halo ${resultColor}`, h * 0.085)
  );
}
