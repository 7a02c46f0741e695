// The sidebar: hot keys, slow commands, the miss ratio curve and compression.

import { showCompression } from './compression.js';
import { $, bar, dress, h, href, name, svg, update } from './dom.js';
import { colour, dot, isCluster, known, nodeName } from './server.js';
import { capital, many, number, percent, rounded, short, size } from './words.js';

// Commands that take at least this long are noticeable to clients, and are highlighted.
const SLOW_MS = 100;
const MULTIPLES = { 0.125: 'An eighth of', 0.25: 'A quarter of', 0.5: 'Half', 2: 'Twice', 4: 'Four times', 8: 'Eight times' };

function showHot({ keys, commands, note }) {
  const [first] = keys;
  if (first) {
    update($('hottest'), `One key gets ${percent(first.share)} of ${nodeName(first.node)}'s requests.`);
    return update($('hot'), h('p', `The hottest keys, by their share of ${isCluster() ? "their node's" : 'the'} recent requests (estimated).`),
      keys.map(({ key, share, node }) => h('a.row', { href: href('key', key) }, dot(node), h('span.cut', name(key)), bar(share / first.share, colour(node)), h('span', percent(share)))));
  }
  update($('hottest'), commands.length ? `${commands[0].command} is the busiest command.` : note ? 'No request data.' : 'No hot keys.');
  update($('hot'), h('p', note ?? 'No key gets a noticeable share of the requests.', commands.length > 0 && ' Commands per second:'),
    commands.map(({ command, per_second }) => h('p.row', h('span.cut', name(command)), bar(per_second / commands[0].per_second), h('span', number(rounded(per_second))))));
}

function showSlow({ commands, internal_ms, note }) {
  const [first] = commands, ms = each => h(`span.${each.ms >= SLOW_MS ? 'signal' : ''}`, `${number(short(each.ms))}\u00a0ms`);
  update($('slowest'), first ? [`${first.command} blocked ${nodeName(first.node)} for `, ms(first), '.'] : note ? 'The slow log is unavailable.' : 'No slow commands.');
  update($('slow'), h('p', note ?? (first ? 'The slowest commands of the last 15 minutes.' : 'No client sent a slow command in the last 15 minutes.'),
    internal_ms > 0 && [' Internal commands, such as those between nodes, took up to ', ms({ ms: internal_ms }), '.']),
    commands.map(each => h(each.key === null ? 'p.row' : 'a.row', { href: each.key === null ? null : href('key', each.key) },
      dot(each.node), h('span.cut', name(`${each.command} ${each.key ?? ''}`)), each.count > 1 && h('span.soft.small', `${each.count}×`), ms(each))));
}

// The selected point on the curve, as a multiple of the current memory.
let tried = 2;

function verdict({ curve, ratio, evicted_keys, limit_bytes }) {
  if (evicted_keys === 0 && (!curve || tried > 1)) return `More memory would not help: ${limit_bytes ? 'nothing is evicted' : 'there is no limit'}.`;
  const then = curve?.find(([multiple]) => multiple === tried)?.[1];
  if (ratio == null) return evicted_keys == null ? 'Miss statistics are unavailable.' : 'No reads yet.';
  if (then == null || tried === 1) return `With the current memory, ${percent(ratio)} of all reads miss.`;
  const lead = `${MULTIPLES[tried] ?? `${tried} times`} the memory would`;
  if (Math.abs(then - ratio) < 0.005) return `${lead} barely change the miss ratio.`;
  return then < ratio ? `${lead} cut misses by ${percent(1 - then / ratio)}.` : `${lead} raise misses to ${percent(then)} of all reads.`;
}

function showMisses() {
  const { misses } = known.activity, { curve, curve_bytes, ratio, note, evicted_per_second } = misses;
  update($('more'), verdict(misses));
  update($('misses'), curve ? 'Estimated miss ratio by memory size.' : [ratio != null && `${percent(ratio)} of all reads were misses. `, evicted_per_second > 0 && `About ${many(rounded(evicted_per_second), 'key')} are evicted per second. `, note]);
  $('curve').toggleAttribute('hidden', !curve);
  if (!curve) return;
  const last = curve.length - 1, top = Math.max(0.01, ...curve.map(([, share]) => share));
  const x = i => 6 + (i * 312) / Math.max(1, last), y = share => 176 - (share / top) * 150;
  const line = curve.map(([, share], i) => `${i ? 'L' : 'M'}${x(i)} ${y(share)}`).join('');
  dress($('curve'), [], [{ 'aria-valuemin': curve[0][0], 'aria-valuemax': curve[last][0], 'aria-valuenow': tried, 'aria-valuetext': $('more').textContent },
    svg('path', { d: `${line}V176H6z`, fill: 'var(--faint)' }), svg('path', { d: 'M6 176H318', stroke: 'var(--soft)' }),
    svg('path', { d: line, fill: 'none', stroke: 'var(--ink)', 'stroke-width': 2, 'stroke-linejoin': 'round', 'stroke-linecap': 'round' }),
    curve.map(([multiple, share], i) => {
      const isNow = multiple === 1, isMarked = isNow || multiple === tried, anchor = i === 0 ? 'start' : i === last ? 'end' : 'middle', look = isMarked ? 'strong' : null;
      return [isMarked && svg('path', { d: `M${x(i)} ${y(share)}V176`, stroke: 'var(--soft)', 'stroke-dasharray': isNow ? null : '2 3' }),
        isMarked && svg('circle', { cx: x(i), cy: y(share), r: isNow ? 6 : 5, fill: isNow ? 'var(--ink)' : 'var(--paper)', stroke: 'var(--ink)', 'stroke-width': 2 }),
        svg('text', { x: x(i) - (i % last ? 6 : 0), y: y(share) - 13, 'text-anchor': i === last ? 'end' : 'start', class: look }, `${short(share * 100)}%`, isNow && ' now'),
        svg('text', { x: x(i), y: 195, 'text-anchor': anchor, class: look }, size(curve_bytes * multiple))];
    })]);
}

function tryPoint(indexOf) {
  const { curve } = known.activity.misses, now = curve.findIndex(([multiple]) => multiple === tried);
  [tried] = curve[Math.max(0, Math.min(curve.length - 1, indexOf(now, curve.length - 1)))];
  showMisses();
}

$('curve').onpointermove = $('curve').onpointerdown = event => tryPoint((_, last) => Math.round((event.offsetX / $('curve').clientWidth) * last));
$('curve').onkeydown = event => tryPoint(now => now + (event.key === 'ArrowRight') - (event.key === 'ArrowLeft'));

const PLANS = { done: '', off: '', working: 'The cluster is being reconfigured.', waiting: 'Reconfiguration is waiting.', 'needs-nodes': 'More nodes are needed.', blocked: 'Manual action is required.' };

// Only a self-managing cluster has a plan.
function showPlan(plan) {
  $('planned').hidden = !plan;
  if (!plan) return;
  const { shards, replicas, state, reason, warnings, zones } = plan;
  const shape = shards === null ? 'No shape is set.' : `${many(shards, 'shard')} with ${many(replicas, 'replica')}${shards > 1 ? ' each' : ''}.`;
  update($('shape'), capital(shape), ' ', h(`span.${state === 'working' ? '' : 'signal'}`, PLANS[state] || (warnings.length > 0 && `${many(warnings.length, 'warning')}.`)));
  update($('plan'), h('p', `Status: ${reason}.`), warnings.map(text => h('p', h('span.signal', `Warning: ${text}.`))),
    Object.entries(zones).map(([zone, numbers]) => h('p.row', h('span.cut', zone), h('span.dots', numbers.map(each => dot(each))))));
}

export function showSide() {
  showPlan(known.activity.plan);
  showHot(known.activity.hot);
  showSlow(known.activity.slow);
  showMisses();
  showCompression();
}
