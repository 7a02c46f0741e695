// Illustrates a lesson's result as a crowd of dots, each representing a key, a client or a request.
// Some of the dots fall through to the undesirable outcome.

import { $, calm, set } from './dom.js';
import { clamp, ease, f1, fill, mix, rim, text } from './shapes.js';

const COLUMNS = 36;
// The time over which the dots are released, and the travel time of each dot.
const FALLING_MS = 2400;
const TRIP_MS = 900;

// Return the indexes of all dots in a deterministic pseudorandom order.
const shuffled = total => Array.from({ length: total }, (_, i) => i).sort((a, b) => ((a * 7919) % 1009) - ((b * 7919) % 1009));

export class Crowd {
  constructor() {
    this.halves = [];
    this.size = { width: 0, height: 0 };
    new ResizeObserver(([{ contentRect }]) => {
      this.size = contentRect;
      this.paint();
    }).observe($('crowd'));
  }

  // Show two idle crowds side by side. `look.places` labels where dots stop and where they fall
  // through to. Other kinds of illustration provide their own `look.draw`.
  open(titles, look) {
    this.halves = titles.map(title => ({ title, total: look.of, lasts: FALLING_MS + TRIP_MS, draw, ...look }));
    this.paint();
  }

  // Animate one half: `through` of the `total` dots fall through, and `says` is the measured
  // result.
  go(half, more) {
    Object.assign(this.halves[half], more, { began: performance.now() });
    this.play();
  }

  play() {
    // Check before painting, which takes time, to ensure that the last frame shows the final state.
    const isMoving = this.halves.some(({ began, lasts }) => began !== undefined && performance.now() - began < lasts);
    this.paint();
    cancelAnimationFrame(this.frame);
    if (isMoving && !calm.matches) this.frame = requestAnimationFrame(() => this.play());
  }

  paint() {
    const { width: w, height: h } = this.size;
    if (!w || !this.halves.length) return;
    const each = w / this.halves.length;
    const passed = ({ began }) => (calm.matches ? Infinity : performance.now() - began);
    set($('crowd'), this.halves.map((half, i) => half.draw(half, passed(half), each * (i + 0.5), each, h)).join('') + `<path d="M${f1(each)} 24V${h - 24}" stroke="var(--hair)"/>`);
  }
}

function draw({ title, total, places, counts, through, says }, passed, x, w, h) {
  const cell = Math.min(14, (w * 0.86) / COLUMNS);
  const wide = Math.min(w * 0.88, cell * COLUMNS + 24);
  const high = Math.max(26, h * 0.055);
  const [top, middle, base] = [h * 0.1, h * 0.5, h * 0.93];
  const small = Math.max(12, high * 0.42);
  const dots = { waiting: '', good: '', bad: '' };
  const arrived = { good: 0, bad: 0 };
  const place = (k, y, up) => ({ x: x + ((k % COLUMNS) - (COLUMNS - 1) / 2) * cell, y: y + (up ? -1 : 1) * (Math.floor(k / COLUMNS) + 0.5) * cell });
  const sent = { good: 0, bad: 0 };
  shuffled(total).forEach((i, turn) => {
    const from = place(i, top, false);
    // Spread the dots that fall through evenly among the rest.
    const kind = Math.floor(((turn + 1) * through) / total) > Math.floor((turn * through) / total) ? 'bad' : 'good';
    const k = through ? clamp((passed - (FALLING_MS * turn) / total) / TRIP_MS) : 0;
    const to = place(sent[kind]++, (kind === 'bad' ? base : middle) - high / 2 - 4, true);
    if (k === 1) arrived[kind]++;
    const p = { x: mix(from.x, to.x, ease(k)), y: mix(from.y, to.y, k * k) };
    dots[k ? kind : 'waiting'] += `M${f1(p.x)} ${f1(p.y)}h0`;
  });
  const row = (path, ink, width) => `<path d="${path}" stroke="${ink}" stroke-width="${f1(width)}" stroke-linecap="round"/>`;
  const box = (y, look, words, ink) =>
    `<rect x="${f1(x - wide / 2)}" y="${f1(y - high / 2)}" width="${f1(wide)}" height="${f1(high)}" rx="${f1(high / 2)}" ${look} stroke-width="2"/>${text({ x, y: y + small * 0.36 }, words, `mid ${ink}`, small)}`;
  const isOver = arrived.good + arrived.bad === total;
  return (
    text({ x, y: h * 0.055 }, title, 'mid bold', Math.min(20, w * 0.052)) +
    box(middle, `fill="${fill(0)}" stroke="${rim(0)}"`, places[0], 'on') +
    box(base, 'fill="var(--raised)" stroke="var(--ink)"', places[1], 'bold') +
    row(dots.waiting, 'var(--soft)', cell * 0.7) +
    row(dots.good, rim(0), cell * 0.78) +
    row(dots.good, fill(0), cell * 0.62) +
    row(dots.bad, 'var(--signal)', cell * 0.74) +
    text({ x, y: middle + high / 2 + h * 0.11 }, through ? (isOver ? says : '…') : '?', `mid bold halo ${through > 1 && counts !== 'stopped' ? 'signal' : ''}`, h * 0.085)
  );
}
