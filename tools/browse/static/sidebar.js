// The sidebar: hot keys, slow commands and the miss ratio curve.

import { isCluster, latest, nodeBadge, nodeName, shardColorClass } from './api.js';
import {
  $,
  h,
  percentBar,
  populateElement,
  renderKeyName,
  screenHref,
  svg,
  updateChildren,
} from './dom.js';
import {
  capitalize,
  formatCount,
  formatNumber,
  formatPercent,
  formatSize,
  roundEstimate,
  roundForDisplay,
} from './format.js';

// Commands that take at least this long are noticeable to clients, and are highlighted.
const SLOW_COMMAND_MS = 100;
const MULTIPLE_LABELS = {
  0.125: 'An eighth of',
  0.25: 'A quarter of',
  0.5: 'Half',
  2: 'Twice',
  4: 'Four times',
  8: 'Eight times',
};

function renderHotKey({ key, share, node }, topShare) {
  return h(
    'a.row',
    { href: screenHref('key', key) },
    nodeBadge(node),
    h('span.cut', renderKeyName(key)),
    percentBar(share / topShare, shardColorClass(node)),
    h('span', formatPercent(share)),
  );
}

function renderBusyCommand({ command, per_second }, topRate) {
  return h(
    'p.row',
    h('span.cut', renderKeyName(command)),
    percentBar(per_second / topRate),
    h('span', formatNumber(roundEstimate(per_second))),
  );
}

function hotKeysHeadline({ keys, commands, note }) {
  const [first] = keys;
  if (first) {
    return `One key gets ${formatPercent(first.share)} of ${nodeName(first.node)}'s requests.`;
  }
  if (commands.length) return `${commands[0].command} is the busiest command.`;
  return note ? 'No request data.' : 'No hot keys.';
}

function renderHotKeys({ keys, commands, note }) {
  if (keys.length) {
    const whose = isCluster() ? "their node's" : 'the';
    return [
      h('p', `The hottest keys, by their share of ${whose} recent requests (estimated).`),
      keys.map(each => renderHotKey(each, keys[0].share)),
    ];
  }
  const explanation = note ?? 'No key gets a noticeable share of the requests.';
  return [
    h('p', explanation, commands.length > 0 && ' Commands per second:'),
    commands.map(each => renderBusyCommand(each, commands[0].per_second)),
  ];
}

function showHotKeys(hot) {
  updateChildren($('hottest'), hotKeysHeadline(hot));
  updateChildren($('hot'), renderHotKeys(hot));
}

function renderDuration(ms) {
  const selector = ms >= SLOW_COMMAND_MS ? 'span.signal' : 'span';
  return h(selector, `${formatNumber(roundForDisplay(ms))}\u00a0ms`);
}

function renderSlowCommand({ command, key, node, count, ms }) {
  const cells = [
    nodeBadge(node),
    h('span.cut', renderKeyName(`${command} ${key ?? ''}`)),
    count > 1 && h('span.soft.small', `${count}×`),
    renderDuration(ms),
  ];
  return key === null ? h('p.row', cells) : h('a.row', { href: screenHref('key', key) }, cells);
}

function slowCommandsHeadline(slowest, note) {
  if (!slowest) return note ? 'The slow log is unavailable.' : 'No slow commands.';
  const { command, node, ms } = slowest;
  return [`${command} blocked ${nodeName(node)} for `, renderDuration(ms), '.'];
}

function showSlowCommands({ commands, internal_ms, note }) {
  const summary = commands.length
    ? 'The slowest commands of the last 15 minutes.'
    : 'No client sent a slow command in the last 15 minutes.';
  const internalNote = internal_ms > 0 && [
    ' Internal commands, such as those between nodes, took up to ',
    renderDuration(internal_ms),
    '.',
  ];
  updateChildren($('slowest'), slowCommandsHeadline(commands[0], note));
  updateChildren($('slow'), h('p', note ?? summary, internalNote), commands.map(renderSlowCommand));
}

// The selected point on the curve, as a multiple of the current memory.
let selectedMultiple = 2;

function describeMissRatio({ curve, ratio, evicted_keys, limit_bytes }) {
  if (evicted_keys === 0 && (!curve || selectedMultiple > 1)) {
    const reason = limit_bytes ? 'nothing is evicted' : 'there is no limit';
    return `More memory would not help: ${reason}.`;
  }
  const predictedRatio = curve?.find(([multiple]) => multiple === selectedMultiple)?.[1];
  if (ratio == null) {
    return evicted_keys == null ? 'Miss statistics are unavailable.' : 'No reads yet.';
  }
  if (predictedRatio == null || selectedMultiple === 1) {
    return `With the current memory, ${formatPercent(ratio)} of all reads miss.`;
  }
  const multipleLabel = MULTIPLE_LABELS[selectedMultiple] ?? `${selectedMultiple} times`;
  const prefix = `${multipleLabel} the memory would`;
  if (Math.abs(predictedRatio - ratio) < 0.005) return `${prefix} barely change the miss ratio.`;
  return predictedRatio < ratio
    ? `${prefix} cut misses by ${formatPercent(1 - predictedRatio / ratio)}.`
    : `${prefix} raise misses to ${formatPercent(predictedRatio)} of all reads.`;
}

function describeMisses({ curve, ratio, note, evicted_per_second }) {
  if (curve) return 'Estimated miss ratio by memory size.';
  return [
    ratio != null && `${formatPercent(ratio)} of all reads were misses. `,
    evicted_per_second > 0 &&
      `About ${formatCount(roundEstimate(evicted_per_second), 'key')} are evicted per second. `,
    note,
  ];
}

// Return the points of the curve, with their coordinates in the chart.
function curvePoints({ curve, curve_bytes }) {
  const last = curve.length - 1;
  const topShare = Math.max(0.01, ...curve.map(([, share]) => share));
  return curve.map(([multiple, share], i) => ({
    multiple,
    share,
    bytes: curve_bytes * multiple,
    x: 6 + (i * 312) / Math.max(1, last),
    y: 176 - (share / topShare) * 150,
    isFirst: i === 0,
    isLast: i === last,
  }));
}

function renderCurveLine(points) {
  const line = `M${points.map(({ x, y }) => `${x} ${y}`).join('L')}`;
  const area = svg('path', { d: `${line}V176H6z`, fill: 'var(--faint)' });
  const axis = svg('path', { d: 'M6 176H318', stroke: 'var(--soft)' });
  const stroke = svg('path', {
    d: line,
    fill: 'none',
    stroke: 'var(--ink)',
    'stroke-width': 2,
    'stroke-linejoin': 'round',
    'stroke-linecap': 'round',
  });
  return [area, axis, stroke];
}

function renderCurveMarker({ x, y }, isCurrent) {
  const stem = svg('path', {
    d: `M${x} ${y}V176`,
    stroke: 'var(--soft)',
    'stroke-dasharray': isCurrent ? null : '2 3',
  });
  const dot = svg('circle', {
    cx: x,
    cy: y,
    r: isCurrent ? 6 : 5,
    fill: isCurrent ? 'var(--ink)' : 'var(--paper)',
    stroke: 'var(--ink)',
    'stroke-width': 2,
  });
  return [stem, dot];
}

function sizeLabelAnchor({ isFirst, isLast }) {
  if (isFirst) return 'start';
  return isLast ? 'end' : 'middle';
}

function renderCurvePoint(point) {
  const { multiple, share, bytes, x, y, isFirst, isLast } = point;
  const isCurrent = multiple === 1;
  const isMarked = isCurrent || multiple === selectedMultiple;
  const className = isMarked ? 'strong' : null;
  const ratioAttributes = {
    x: isFirst || isLast ? x : x - 6,
    y: y - 13,
    'text-anchor': isLast ? 'end' : 'start',
    class: className,
  };
  const sizeAttributes = { x, y: 195, 'text-anchor': sizeLabelAnchor(point), class: className };
  return [
    isMarked && renderCurveMarker(point, isCurrent),
    svg('text', ratioAttributes, `${roundForDisplay(share * 100)}%`, isCurrent && ' now'),
    svg('text', sizeAttributes, formatSize(bytes)),
  ];
}

function showMissRatioCurve() {
  const { misses } = latest.activity;
  updateChildren($('more'), describeMissRatio(misses));
  updateChildren($('misses'), describeMisses(misses));
  $('curve').toggleAttribute('hidden', !misses.curve);
  if (!misses.curve) return;
  const points = curvePoints(misses);
  const slider = {
    'aria-valuemin': points[0].multiple,
    'aria-valuemax': points.at(-1).multiple,
    'aria-valuenow': selectedMultiple,
    'aria-valuetext': $('more').textContent,
  };
  populateElement($('curve'), [], [slider, renderCurveLine(points), points.map(renderCurvePoint)]);
}

function selectCurvePoint(index) {
  const { curve } = latest.activity.misses;
  [selectedMultiple] = curve[Math.max(0, Math.min(curve.length - 1, index))];
  showMissRatioCurve();
}

$('curve').onpointermove = selectPointAtPointer;
$('curve').onpointerdown = selectPointAtPointer;

function selectPointAtPointer(event) {
  const last = latest.activity.misses.curve.length - 1;
  selectCurvePoint(Math.round((event.offsetX / $('curve').clientWidth) * last));
}

$('curve').onkeydown = event => {
  const { curve } = latest.activity.misses;
  const index = curve.findIndex(([multiple]) => multiple === selectedMultiple);
  const step = (event.key === 'ArrowRight') - (event.key === 'ArrowLeft');
  selectCurvePoint(index + step);
};

const PLAN_STATE_LABELS = {
  done: '',
  off: '',
  working: 'The cluster is being reconfigured.',
  waiting: 'Reconfiguration is waiting.',
  'needs-nodes': 'More nodes are needed.',
  blocked: 'Manual action is required.',
};

function describeShape({ shards, replicas }) {
  if (shards === null) return 'No shape is set.';
  const suffix = shards > 1 ? ' each' : '';
  return `${formatCount(shards, 'shard')} with ${formatCount(replicas, 'replica')}${suffix}.`;
}

function renderPlanState({ state, warnings }) {
  const warningCount = warnings.length > 0 && `${formatCount(warnings.length, 'warning')}.`;
  return h(state === 'working' ? 'span' : 'span.signal', PLAN_STATE_LABELS[state] || warningCount);
}

function renderZone([zone, nodeNumbers]) {
  return h('p.row', h('span.cut', zone), h('span.dots', nodeNumbers.map(nodeBadge)));
}

// Only a self-managing cluster has a plan.
function showPlan(plan) {
  $('planned').hidden = !plan;
  if (!plan) return;
  const warnings = plan.warnings.map(text => h('p', h('span.signal', `Warning: ${text}.`)));
  const zones = Object.entries(plan.zones).map(renderZone);
  updateChildren($('shape'), capitalize(describeShape(plan)), ' ', renderPlanState(plan));
  updateChildren($('plan'), h('p', `Status: ${plan.reason}.`), warnings, zones);
}

export function showSidebar() {
  showPlan(latest.activity.plan);
  showHotKeys(latest.activity.hot);
  showSlowCommands(latest.activity.slow);
  showMissRatioCurve();
}
