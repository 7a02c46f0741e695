// Illustrates a lesson's result as a chart of dots, each representing a key, a client or a request.
// Some of the dots fall through to the undesirable outcome.

import { $, reducedMotion, setHtml } from './dom.js';
import { clamp01, coord, ease, lerp, shardFill, shardOutline, text } from './svg.js';

const COLUMNS = 36;
// The time over which the dots are released, and the travel time of each dot.
const RELEASE_MS = 2400;
const TRAVEL_MS = 900;

// Return the indexes of all dots in a deterministic pseudorandom order.
function shuffledIndexes(total) {
  return Array.from({ length: total }, (_, i) => i).sort(
    (a, b) => ((a * 7919) % 1009) - ((b * 7919) % 1009),
  );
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
    setHtml(
      $('dot-chart'),
      this.panels
        .map((panel, i) => panel.draw(panel, elapsed(panel), panelWidth * (i + 0.5), panelWidth, h))
        .join('') + `<path d="M${coord(panelWidth)} 24V${h - 24}" stroke="var(--hair)"/>`,
    );
  }
}

function drawDots({ title, total, outcomes, counts, badCount, result }, elapsed, x, w, h) {
  const cell = Math.min(14, (w * 0.86) / COLUMNS);
  const boxWidth = Math.min(w * 0.88, cell * COLUMNS + 24);
  const boxHeight = Math.max(26, h * 0.055);
  const [top, middle, base] = [h * 0.1, h * 0.5, h * 0.93];
  const fontSize = Math.max(12, boxHeight * 0.42);
  const dots = { waiting: '', good: '', bad: '' };
  const arrived = { good: 0, bad: 0 };
  const gridPosition = (k, y, up) => ({
    x: x + ((k % COLUMNS) - (COLUMNS - 1) / 2) * cell,
    y: y + (up ? -1 : 1) * (Math.floor(k / COLUMNS) + 0.5) * cell,
  });
  const released = { good: 0, bad: 0 };
  shuffledIndexes(total).forEach((i, order) => {
    const from = gridPosition(i, top, false);
    // Spread the dots that fall through evenly among the rest.
    const kind =
      Math.floor(((order + 1) * badCount) / total) > Math.floor((order * badCount) / total)
        ? 'bad'
        : 'good';
    const k = badCount ? clamp01((elapsed - (RELEASE_MS * order) / total) / TRAVEL_MS) : 0;
    const to = gridPosition(
      released[kind]++,
      (kind === 'bad' ? base : middle) - boxHeight / 2 - 4,
      true,
    );
    if (k === 1) arrived[kind]++;
    const p = { x: lerp(from.x, to.x, ease(k)), y: lerp(from.y, to.y, k * k) };
    dots[k ? kind : 'waiting'] += `M${coord(p.x)} ${coord(p.y)}h0`;
  });
  const row = (path, color, width) =>
    `<path d="${path}" stroke="${color}" stroke-width="${coord(width)}" stroke-linecap="round"/>`;
  const box = (y, attributes, label, color) =>
    `<rect x="${coord(x - boxWidth / 2)}" y="${coord(y - boxHeight / 2)}" width="${coord(boxWidth)}" height="${coord(boxHeight)}" rx="${coord(boxHeight / 2)}" ${attributes} stroke-width="2"/>${text({ x, y: y + fontSize * 0.36 }, label, `mid ${color}`, fontSize)}`;
  const isFinished = arrived.good + arrived.bad === total;
  return (
    text({ x, y: h * 0.055 }, title, 'mid bold', Math.min(20, w * 0.052)) +
    box(middle, `fill="${shardFill(0)}" stroke="${shardOutline(0)}"`, outcomes[0], 'on') +
    box(base, 'fill="var(--raised)" stroke="var(--ink)"', outcomes[1], 'bold') +
    row(dots.waiting, 'var(--soft)', cell * 0.7) +
    row(dots.good, shardOutline(0), cell * 0.78) +
    row(dots.good, shardFill(0), cell * 0.62) +
    row(dots.bad, 'var(--signal)', cell * 0.74) +
    text(
      { x, y: middle + boxHeight / 2 + h * 0.11 },
      badCount ? (isFinished ? result : '…') : '?',
      `mid bold halo ${badCount > 1 && counts !== 'stopped' ? 'signal' : ''}`,
      h * 0.085,
    )
  );
}
