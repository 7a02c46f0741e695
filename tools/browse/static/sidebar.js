// The sidebar: hot keys, slow commands, the miss ratio curve and compression.

import { isCluster, latest, nodeBadge, nodeName, shardColorClass } from './api.js';
import { showCompression } from './compression.js';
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

function showHotKeys({ keys, commands, note }) {
  const [first] = keys;
  if (first) {
    updateChildren(
      $('hottest'),
      `One key gets ${formatPercent(first.share)} of ${nodeName(first.node)}'s requests.`,
    );
    return updateChildren(
      $('hot'),
      h(
        'p',
        `The hottest keys, by their share of ${isCluster() ? "their node's" : 'the'} recent requests (estimated).`,
      ),
      keys.map(({ key, share, node }) =>
        h(
          'a.row',
          { href: screenHref('key', key) },
          nodeBadge(node),
          h('span.cut', renderKeyName(key)),
          percentBar(share / first.share, shardColorClass(node)),
          h('span', formatPercent(share)),
        ),
      ),
    );
  }
  updateChildren(
    $('hottest'),
    commands.length
      ? `${commands[0].command} is the busiest command.`
      : note
        ? 'No request data.'
        : 'No hot keys.',
  );
  updateChildren(
    $('hot'),
    h(
      'p',
      note ?? 'No key gets a noticeable share of the requests.',
      commands.length > 0 && ' Commands per second:',
    ),
    commands.map(({ command, per_second }) =>
      h(
        'p.row',
        h('span.cut', renderKeyName(command)),
        percentBar(per_second / commands[0].per_second),
        h('span', formatNumber(roundEstimate(per_second))),
      ),
    ),
  );
}

function showSlowCommands({ commands, internal_ms, note }) {
  const [first] = commands;
  const renderDuration = each =>
    h(
      `span.${each.ms >= SLOW_COMMAND_MS ? 'signal' : ''}`,
      `${formatNumber(roundForDisplay(each.ms))}\u00a0ms`,
    );
  updateChildren(
    $('slowest'),
    first
      ? [`${first.command} blocked ${nodeName(first.node)} for `, renderDuration(first), '.']
      : note
        ? 'The slow log is unavailable.'
        : 'No slow commands.',
  );
  updateChildren(
    $('slow'),
    h(
      'p',
      note ??
        (first
          ? 'The slowest commands of the last 15 minutes.'
          : 'No client sent a slow command in the last 15 minutes.'),
      internal_ms > 0 && [
        ' Internal commands, such as those between nodes, took up to ',
        renderDuration({ ms: internal_ms }),
        '.',
      ],
    ),
    commands.map(each =>
      h(
        each.key === null ? 'p.row' : 'a.row',
        { href: each.key === null ? null : screenHref('key', each.key) },
        nodeBadge(each.node),
        h('span.cut', renderKeyName(`${each.command} ${each.key ?? ''}`)),
        each.count > 1 && h('span.soft.small', `${each.count}×`),
        renderDuration(each),
      ),
    ),
  );
}

// The selected point on the curve, as a multiple of the current memory.
let selectedMultiple = 2;

function describeMissRatio({ curve, ratio, evicted_keys, limit_bytes }) {
  if (evicted_keys === 0 && (!curve || selectedMultiple > 1)) {
    return `More memory would not help: ${limit_bytes ? 'nothing is evicted' : 'there is no limit'}.`;
  }
  const predictedRatio = curve?.find(([multiple]) => multiple === selectedMultiple)?.[1];
  if (ratio == null) {
    return evicted_keys == null ? 'Miss statistics are unavailable.' : 'No reads yet.';
  }
  if (predictedRatio == null || selectedMultiple === 1) {
    return `With the current memory, ${formatPercent(ratio)} of all reads miss.`;
  }
  const prefix = `${MULTIPLE_LABELS[selectedMultiple] ?? `${selectedMultiple} times`} the memory would`;
  if (Math.abs(predictedRatio - ratio) < 0.005) return `${prefix} barely change the miss ratio.`;
  return predictedRatio < ratio
    ? `${prefix} cut misses by ${formatPercent(1 - predictedRatio / ratio)}.`
    : `${prefix} raise misses to ${formatPercent(predictedRatio)} of all reads.`;
}

function showMissRatioCurve() {
  const { misses } = latest.activity;
  const { curve, curve_bytes, ratio, note, evicted_per_second } = misses;
  updateChildren($('more'), describeMissRatio(misses));
  updateChildren(
    $('misses'),
    curve
      ? 'Estimated miss ratio by memory size.'
      : [
          ratio != null && `${formatPercent(ratio)} of all reads were misses. `,
          evicted_per_second > 0 &&
            `About ${formatCount(roundEstimate(evicted_per_second), 'key')} are evicted per second. `,
          note,
        ],
  );
  $('curve').toggleAttribute('hidden', !curve);
  if (!curve) return;
  const last = curve.length - 1;
  const top = Math.max(0.01, ...curve.map(([, share]) => share));
  const x = i => 6 + (i * 312) / Math.max(1, last);
  const y = share => 176 - (share / top) * 150;
  const line = curve.map(([, share], i) => `${i ? 'L' : 'M'}${x(i)} ${y(share)}`).join('');
  populateElement(
    $('curve'),
    [],
    [
      {
        'aria-valuemin': curve[0][0],
        'aria-valuemax': curve[last][0],
        'aria-valuenow': selectedMultiple,
        'aria-valuetext': $('more').textContent,
      },
      svg('path', { d: `${line}V176H6z`, fill: 'var(--faint)' }),
      svg('path', { d: 'M6 176H318', stroke: 'var(--soft)' }),
      svg('path', {
        d: line,
        fill: 'none',
        stroke: 'var(--ink)',
        'stroke-width': 2,
        'stroke-linejoin': 'round',
        'stroke-linecap': 'round',
      }),
      curve.map(([multiple, share], i) => {
        const isCurrent = multiple === 1;
        const isMarked = isCurrent || multiple === selectedMultiple;
        const anchor = i === 0 ? 'start' : i === last ? 'end' : 'middle';
        const className = isMarked ? 'strong' : null;
        return [
          isMarked &&
            svg('path', {
              d: `M${x(i)} ${y(share)}V176`,
              stroke: 'var(--soft)',
              'stroke-dasharray': isCurrent ? null : '2 3',
            }),
          isMarked &&
            svg('circle', {
              cx: x(i),
              cy: y(share),
              r: isCurrent ? 6 : 5,
              fill: isCurrent ? 'var(--ink)' : 'var(--paper)',
              stroke: 'var(--ink)',
              'stroke-width': 2,
            }),
          svg(
            'text',
            {
              x: x(i) - (i % last ? 6 : 0),
              y: y(share) - 13,
              'text-anchor': i === last ? 'end' : 'start',
              class: className,
            },
            `${roundForDisplay(share * 100)}%`,
            isCurrent && ' now',
          ),
          svg(
            'text',
            { x: x(i), y: 195, 'text-anchor': anchor, class: className },
            formatSize(curve_bytes * multiple),
          ),
        ];
      }),
    ],
  );
}

function selectCurvePoint(indexOf) {
  const { curve } = latest.activity.misses;
  const index = curve.findIndex(([multiple]) => multiple === selectedMultiple);
  [selectedMultiple] =
    curve[Math.max(0, Math.min(curve.length - 1, indexOf(index, curve.length - 1)))];
  showMissRatioCurve();
}

$('curve').onpointermove = $('curve').onpointerdown = event =>
  selectCurvePoint((_, last) => Math.round((event.offsetX / $('curve').clientWidth) * last));
$('curve').onkeydown = event =>
  selectCurvePoint(index => index + (event.key === 'ArrowRight') - (event.key === 'ArrowLeft'));

const PLAN_STATE_LABELS = {
  done: '',
  off: '',
  working: 'The cluster is being reconfigured.',
  waiting: 'Reconfiguration is waiting.',
  'needs-nodes': 'More nodes are needed.',
  blocked: 'Manual action is required.',
};

// Only a self-managing cluster has a plan.
function showPlan(plan) {
  $('planned').hidden = !plan;
  if (!plan) return;
  const { shards, replicas, state, reason, warnings, zones } = plan;
  const shape =
    shards === null
      ? 'No shape is set.'
      : `${formatCount(shards, 'shard')} with ${formatCount(replicas, 'replica')}${shards > 1 ? ' each' : ''}.`;
  updateChildren(
    $('shape'),
    capitalize(shape),
    ' ',
    h(
      `span.${state === 'working' ? '' : 'signal'}`,
      PLAN_STATE_LABELS[state] ||
        (warnings.length > 0 && `${formatCount(warnings.length, 'warning')}.`),
    ),
  );
  updateChildren(
    $('plan'),
    h('p', `Status: ${reason}.`),
    warnings.map(text => h('p', h('span.signal', `Warning: ${text}.`))),
    Object.entries(zones).map(([zone, numbers]) =>
      h(
        'p.row',
        h('span.cut', zone),
        h(
          'span.dots',
          numbers.map(each => nodeBadge(each)),
        ),
      ),
    ),
  );
}

export function showSidebar() {
  showPlan(latest.activity.plan);
  showHotKeys(latest.activity.hot);
  showSlowCommands(latest.activity.slow);
  showMissRatioCurve();
  showCompression();
}
