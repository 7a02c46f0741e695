// The timeline of request outcomes and events. Its x-axis is screen time, so the tenth of a second
// that an election takes is stretched just as it is during playback.

import { $, setHtml, setText, sizeOf } from './dom.js';
import { FAULT_LABELS, REPLY_EXPLANATIONS, formatClock, formatNumber } from './messages.js';
import { coord, tag, text } from './svg.js';
import { isDecision } from './time-scale.js';

const SAMPLE_INTERVAL_MS = 100;
// A longer gap between samples is drawn as missing data.
const SAMPLE_GAP_MAX_MS = 2500;
// The traffic line is hidden below this many requests per second.
const REQUEST_RATE_MIN = 10;
const MARGIN_TOP = 46;
const MARGIN_BOTTOM = 26;
// These are in pixels. The widths of text are estimates.
const LABELED_SPAN_WIDTH_MIN = 70;
const MARKER_DISTANCE_MIN = 3;
const CHARACTER_WIDTH = 7;
const TIME_LABEL_WIDTH = 52;
// Nothing is drawn further to the left.
const LEFT_LIMIT = -99;

const MARKER_LABELS = {
  fault: event =>
    `node ${event.n} ${event.by === 'crash' ? 'crashed' : FAULT_LABELS[event.fault].state}`,
  healed: event => `node ${event.n} back`,
  suspected: () => '?',
  failed: () => 'agreed',
  asks: () => 'asks',
  vote: () => '✓',
  elected: event => `node ${event.n} takes over`,
  stepped: event => `node ${event.n} stops`,
  stuck: () => 'no majority',
  joined: event => `node ${event.n} joins`,
  step: event => event.verb.replace('-', ' '),
  shape: () => 'resize',
  moving: () => 'slots move',
  ordered: event => `failover to node ${event.n}`,
};

function hasMarker(event) {
  return (
    isDecision(event) ||
    (event.what in MARKER_LABELS && !['suspected', 'vote', 'step'].includes(event.what))
  );
}

// Return the chart's range in screen time: the most recent seconds, or the start of the run.
export function visibleRange(playback, width) {
  const { timeScale } = playback;
  const latest = timeScale.toScreenTime(playback.latestTime);
  const from = timeScale.toScreenTime(playback.earliestTime);
  const length = Math.min(width > 700 ? 32000 : 22000, Math.max(10000, (latest - from) * 1.15));
  const end = Math.max(latest + length * 0.04, from + length);
  return { begin: end - length, end, length };
}

// The chart is only redrawn at this interval. In between, it is just shifted.
const REDRAW_INTERVAL_MS = 100;
let lastDraw = { drawnAt: -REDRAW_INTERVAL_MS };

export function paintTimeline(log, playback) {
  const { timeScale } = playback;
  const { w, h } = sizeOf($('chart'));
  if (!w || !log.length) return;
  const { begin, end, length } = visibleRange(playback, w);
  const x = t => ((timeScale.toScreenTime(t) - begin) / length) * w;
  const last = log.findLastIndex(event => event.t <= playback.latestTime);
  const now = performance.now();
  const isNew = lastDraw.last !== log[last] && now - lastDraw.drawnAt > REDRAW_INTERVAL_MS;
  if (isNew || lastDraw.w !== w || lastDraw.h !== h || lastDraw.length !== length) {
    const from = timeScale.toClusterTime(begin) - SAMPLE_GAP_MAX_MS;
    const first = log.findLastIndex(event => event.t < from) + 1;
    setHtml($('past'), drawChart(log.slice(first, last + 1), timeScale, x, w, h));
    lastDraw = { last: log[last], w, h, length, begin, drawnAt: now };
  }
  $('past').setAttribute(
    'transform',
    `translate(${coord(((lastDraw.begin - begin) / length) * w)})`,
  );
  $('hand').setAttribute('transform', `translate(${coord(x(playback.t))})`);
  $('hand').setAttribute('d', `M0 0V${h}`);
  const seek = $('seek');
  Object.assign(seek, {
    min: Math.max(0, begin),
    max: end,
    step: 10,
    value: timeScale.toScreenTime(playback.t),
  });
  seek.setAttribute('aria-valuetext', formatClock(playback.t));
}

function drawSlowMotionShade(left, right, height) {
  return tag('rect', { x: coord(left), width: coord(right - left), height, class: 'slow' });
}

function drawChart(events, timeScale, x, w, h) {
  const baseline = h - MARGIN_BOTTOM;
  const samples = events.filter(event => event.what === 'load' && event.ok + event.refused);
  const lastEventTime = events.at(-1)?.t ?? -Infinity;
  const slowIntervals = timeScale
    .slowIntervals()
    .filter(([from, to]) => x(to) > 0 && from <= lastEventTime);
  const shades = slowIntervals.map(([from, to]) => drawSlowMotionShade(x(from), x(to), h));
  return (
    shades.join('') +
    drawRequestOutcomes(events, samples, x, baseline) +
    drawMarkers(events, x, baseline, timeScale.hasSlowMotion) +
    drawRequestRate(samples, x, baseline) +
    drawTimeAxis(events, x, w, baseline, slowIntervals)
  );
}

// Return the horizontal extent and the success rate of each load sample.
//
// From `gapLeft` to `left`, there is no data. From `left` to `failuresLeft`, all requests count as
// answered: if a sample spans a fault, its failures are attributed to the time after the fault.
function sampleColumns(events, samples, x) {
  const faultTimes = events.filter(event => event.what === 'fault').map(event => event.t);
  return samples.map((sample, i) => {
    const previousTime = samples[i - 1]?.t ?? sample.t - SAMPLE_INTERVAL_MS;
    const hasGap = sample.t - previousTime >= SAMPLE_GAP_MAX_MS;
    const since = hasGap ? sample.t - SAMPLE_INTERVAL_MS : previousTime;
    const faultTime = faultTimes.find(t => t > since && t < sample.t);
    return {
      gapLeft: hasGap ? x(previousTime) : null,
      left: x(since),
      failuresLeft: x(faultTime ?? since),
      right: x(sample.t),
      successRate: sample.ok / (sample.ok + sample.refused),
    };
  });
}

// Return the path of a rectangle, which overlaps the next one slightly to hide the seam.
function rectanglePath(left, right, bottom, top) {
  return `M${coord(left)} ${coord(bottom)}V${coord(top)}H${coord(right + 0.3)}V${coord(bottom)}Z`;
}

// Label the first run of adjacent spans that is wide enough.
function drawSpanLabel(spans, y, label, className) {
  const runs = [];
  for (const { left, right } of spans) {
    const last = runs.at(-1);
    if (last && last.right >= left - 1) {
      last.right = right;
    } else {
      runs.push({ left: Math.max(0, left), right });
    }
  }
  const run = runs.find(({ left, right }) => right - left > LABELED_SPAN_WIDTH_MIN);
  return run ? text({ x: run.left + 8, y }, label, className) : '';
}

// Draw the shares of answered and failed test requests, stacked to 100%.
function drawRequestOutcomes(events, samples, x, baseline) {
  const columns = sampleColumns(events, samples, x);
  let unknown = '';
  let answered = '';
  let failed = '';
  for (const { gapLeft, left, failuresLeft, right, successRate } of columns) {
    const y = baseline - (baseline - MARGIN_TOP) * successRate;
    if (gapLeft !== null) unknown += rectanglePath(gapLeft, left, baseline, MARGIN_TOP);
    if (failuresLeft > left) answered += rectanglePath(left, failuresLeft, baseline, MARGIN_TOP);
    if (successRate > 0) answered += rectanglePath(failuresLeft, right, baseline, y);
    if (successRate < 1) failed += rectanglePath(failuresLeft, right, y, MARGIN_TOP);
  }
  // A label needs an area that is tall enough.
  const answeredSpans = columns.filter(column => column.successRate > 0.3);
  const failedSpans = columns
    .filter(column => column.successRate < 0.9)
    .map(column => ({ left: column.failuresLeft, right: column.right }));
  return (
    `<path d="${unknown}" class="unknown"/>` +
    `<path d="${answered}" class="answered"/>` +
    `<path d="${failed}" fill="url(#gone)"/>` +
    `<path d="M-9999 ${baseline}H9999" stroke="var(--soft)"/>` +
    drawSpanLabel(answeredSpans, baseline - 8, 'answered', 'bold') +
    drawSpanLabel(failedSpans, MARGIN_TOP + 18, 'failed', 'bold signal halo')
  );
}

// Draw event markers, labeled if there is room. Decisions also show the time since the fault.
function drawMarkers(events, x, baseline, hasSlowMotion) {
  let html = '';
  // Where the previous marker is, and where its labels above and below the chart end.
  let previousMarkerX = LEFT_LIMIT;
  let nameLabelEnd = LEFT_LIMIT;
  let timeLabelEnd = LEFT_LIMIT;
  let faultTime;
  for (const event of events.filter(hasMarker)) {
    const markerX = x(event.t);
    const isFault = event.what === 'fault';
    // In real time, the steps of an election are too close together to be marked.
    if (!hasSlowMotion && isDecision(event) && !isFault) continue;
    if (hasSlowMotion && isFault) faultTime = event.t;
    if (markerX < previousMarkerX + MARKER_DISTANCE_MIN) continue;
    previousMarkerX = markerX;
    html += `<path d="M${coord(markerX)} ${MARGIN_TOP - 16}V${baseline + 4}" class="mark"/>`;
    if (markerX > nameLabelEnd) {
      const name = MARKER_LABELS[event.what](event);
      html += text({ x: markerX + 5, y: MARGIN_TOP - 6 }, name, `bold ${isFault ? 'signal' : ''}`);
      nameLabelEnd = markerX + name.length * CHARACTER_WIDTH + 8;
    }
    if (isDecision(event) && faultTime !== undefined && markerX > timeLabelEnd) {
      const seconds = (event.t - faultTime) / 1000;
      html += text({ x: markerX, y: baseline + 18 }, `+${seconds.toFixed(3)}`, 'mid');
      timeLabelEnd = markerX + TIME_LABEL_WIDTH;
    }
  }
  return html;
}

// Overlay the request rate of the user's own clients as a line.
function drawRequestRate(samples, x, baseline) {
  const maxRate = Math.max(...samples.map(sample => sample.requests ?? 0));
  if (!(maxRate >= REQUEST_RATE_MIN)) return '';
  const y = rate => baseline - ((baseline - MARGIN_TOP) * 0.9 * rate) / maxRate;
  const points = samples.map(({ t, requests }) => `${coord(x(t))} ${coord(y(requests ?? 0))}`);
  const [right, top] = points.at(-1).split(' ');
  const label = `your requests: ${formatNumber(samples.at(-1).requests)} per second`;
  const curve = `<path d="M${points.join('L')}" class="traffic"/>`;
  return curve + text({ x: right - 6, y: top - 6 }, label, 'end halo');
}

function drawTimeAxis(events, x, w, baseline, slowIntervals) {
  let html = '';
  const from = events[0]?.t ?? 0;
  const end = events.at(-1)?.t ?? 0;
  // Use fewer ticks on narrow screens, where the labels would overlap.
  const step = w > 700 ? 2000 : 4000;
  for (let t = Math.ceil(from / step) * step; t <= end + 30000 && x(t) < w; t += step) {
    if (x(t) < 16 || slowIntervals.some(([a, b]) => x(t) > x(a) - 50 && x(t) < x(b) + 30)) continue;
    html += `<path d="M${coord(x(t))} ${baseline}v5" stroke="var(--soft)"/>`;
    html += text({ x: x(t), y: baseline + 18 }, formatClock(t).slice(0, -3), 'soft mid');
  }
  return html;
}

// --- numbers -------------------------------------------------------------------------------------

export function paintStats(state) {
  const last = state.loadSamples.at(-1);
  if (!last) return;
  const lastSecond = state.loadSamples.filter(sample => sample.t > last.t - 1000);
  const sum = name => lastSecond.reduce((total, sample) => total + sample[name], 0);
  const failedPercent = Math.round(
    (100 * sum('refused')) / Math.max(1, sum('ok') + sum('refused')),
  );
  const explainButton = {
    popovertarget: 'heard',
    'data-key': 'heard',
    title: 'What does that mean?',
  };
  const lastReply =
    last.hear in REPLY_EXPLANATIONS ? tag('button', explainButton, last.hear) : last.hear;
  const rows = [
    ['Failed requests', `${failedPercent}%`, failedPercent],
    ['Clients get', lastReply, last.refused],
  ];
  if (last.requests !== undefined) {
    rows.push(['Your requests', `${formatNumber(last.requests)} /s`]);
  }
  if (last.hits != null) rows.push(['Cache hits', `${(last.hits * 100).toFixed(1)}%`]);
  if (last.keys !== undefined) rows.push(['Keys', formatNumber(last.keys)]);
  const row = ([name, value, isBad]) =>
    `<dt>${name}</dt><dd class="${isBad ? 'signal' : ''}">${value}</dd>`;
  setHtml($('numbers'), rows.slice(0, 4).map(row).join(''));
  if (last.hear in REPLY_EXPLANATIONS) setText($('heard'), REPLY_EXPLANATIONS[last.hear]);
}
