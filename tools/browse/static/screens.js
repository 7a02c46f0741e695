// The overview, pattern and search screens.

import { callApi, latest, nodeBadge, primaries, shardColorClass } from './api.js';
import {
  $,
  button,
  h,
  percentBar,
  renderKeyName,
  screenHref,
  screenLink,
  setChildren,
  showHeadline,
  updateChildren,
} from './dom.js';
import { deleteMatching } from './edits.js';
import {
  USAGE_LABELS,
  capitalize,
  formatCount,
  formatDuration,
  formatError,
  formatNumber,
  formatPercent,
  formatSize,
  roundEstimate,
} from './format.js';
import { describeExpiration, formatKeyCount, groupTitle, isWasted } from './treemap.js';
import { renderPreview } from './value-views.js';

// With this many keys or fewer, a list is more useful than a map.
export const FEW_KEYS_MAX = 200;
// Roughly how many characters of a key fit in the list.
const VISIBLE_KEY_CHARS = 24;

export function breadcrumbs(pattern) {
  const patternLink = pattern != null && [' › ', screenLink('pattern', pattern)];
  return [h('a.link', { href: '#' }, 'All keys'), patternLink, '\u2002·\u2002'];
}

function showEmptyOverview() {
  const { keys, notes } = latest.memory;
  if (keys || notes.length) return showHeadline('No keys can be displayed.');
  // The server that the page was opened for may have failed since.
  const node = primaries().find(each => each.answers);
  if (!node) return showHeadline('There are no keys yet.');
  const [host, port] = node.address.split(/:(?=\d+$)/);
  const command = renderKeyName(`clustrio cli -h ${host} -p ${port} SET greeting hello`);
  const advice = ['Store one with the console below, or from a shell: ', command];
  showHeadline('There are no keys yet.', advice);
}

function describeShareOfData(group) {
  const { bytes, is_estimate } = latest.memory;
  if (!bytes) return ` has ${formatKeyCount(group)}.`;
  return ` fills ${is_estimate ? 'about ' : ''}${formatPercent(group.share)} of your data.`;
}

function describeKeysOf(group) {
  const expiration = describeExpiration(group);
  if (group.keys === 1) return `This key ${expiration}`;
  const isMixed = group.expiring_share > 0 && group.expiring_share < 0.95;
  if (isMixed) return `Of its ${formatKeyCount(group)}, ${expiration}`;
  return `Its ${formatKeyCount(group)} ${expiration}`;
}

function renderUnusedShare(group, isHighlighted) {
  const share = group.unused_bytes / group.bytes;
  const subject = group.keys === 1 ? 'is' : `${formatPercent(share)} are`;
  const label = USAGE_LABELS[latest.memory.usage].unused;
  return share > 0.05 && [', and ', h(isHighlighted ? 'b.signal' : 'b', `${subject} ${label}`)];
}

function renderEvictionNote(keysPerSecond) {
  const count = formatCount(roundEstimate(keysPerSecond), 'key');
  return h('span.wide', `Memory is full, so about ${count} are evicted per second.`);
}

export function showOverview() {
  const { patterns, bytes } = latest.memory;
  if (!patterns.length) return showEmptyOverview();
  const [mostWasted] = patterns
    .filter(group => isWasted(group) && group.unused_bytes > 0.1 * bytes)
    .sort((a, b) => b.unused_bytes - a.unused_bytes);
  const group = mostWasted ?? patterns[0];
  const evictionRate = latest.activity?.misses?.evicted_per_second;
  const advice = [
    describeKeysOf(group),
    renderUnusedShare(group, group === mostWasted),
    '. ',
    evictionRate > 0 && renderEvictionNote(evictionRate),
  ];
  showHeadline([renderKeyName(groupTitle(group), 60), describeShareOfData(group)], advice);
}

function renderSampleStatus(sampleMemory) {
  const { keys, sampled_keys, is_estimate, is_growing, can_extend, age_s, receivedAt } =
    latest.memory;
  const total = formatCount(keys, 'key');
  const basis = is_estimate
    ? `Estimated from ${formatNumber(sampled_keys)} of ${total}`
    : `Counted: ${total}`;
  if (is_growing) return h('p', basis, ' so far …');
  const age_ms = age_s * 1000 + Date.now() - receivedAt;
  const age = formatCount(Math.floor(age_ms / 60_000), 'minute');
  return h(
    'p',
    basis,
    age_ms > 60_000 && h('span.wide', `, ${age} ago`),
    '. ',
    button('Refresh', () => sampleMemory({ again: true })),
    can_extend && [' · ', button('Sample more', () => sampleMemory({ more: true }))],
  );
}

export function showLegend(sampleMemory) {
  const { patterns, usage } = latest.memory;
  const hasUnused = patterns.some(group => group.unused_bytes);
  const hasSkewed = patterns.some(group => group.node);
  const shardColors = primaries()
    .slice(0, 8)
    .map(node => h(`i.${shardColorClass(node.number)}`));
  updateChildren(
    $('legend'),
    hasUnused && h('span', h('i.unread'), USAGE_LABELS[usage].unused),
    patterns.some(isWasted) && h('span', h('i.unread.bad'), 'and never expires'),
    hasSkewed && h('span', shardColors, 'on one node'),
    renderSampleStatus(sampleMemory),
  );
}

// Return the prefix that all keys share, if the list would otherwise cut off the part that differs.
function commonPrefix(keys) {
  if (keys.length < 2 || keys.every(({ key }) => key.length <= VISIBLE_KEY_CHARS)) return '';
  // Split into characters and escapes, so that neither is cut in half.
  const units = keys[0].key.slice(0, 1000).match(/\\x[0-9a-f]{2}|[^]/gu) ?? [];
  let prefix = '';
  for (const unit of units) {
    const start = prefix.length;
    const continues = ({ key }) => key.length > start + unit.length && key.startsWith(unit, start);
    if (!keys.every(continues)) break;
    prefix += unit;
  }
  return prefix.length > VISIBLE_KEY_CHARS / 3 ? prefix : '';
}

function deleteButton(pattern) {
  const matchesEverything = !/[^*]/.test(pattern);
  if (matchesEverything) return null;
  const action = button('Delete matching keys', () => deleteMatching(pattern), 'line');
  return h('div.tools', h('span'), action);
}

function renderKeyRow({ key, node, bytes }, prefix, currentKey) {
  const attributes = {
    href: screenHref('key', key),
    title: key.slice(0, 1000),
    'aria-current': key === currentKey ? 'true' : null,
  };
  const name = h(
    'span.cut',
    prefix && h('span.soft', '…'),
    renderKeyName(key.slice(prefix.length)),
  );
  return h('a.row', attributes, nodeBadge(node), name, h('span.soft', formatSize(bytes)));
}

export function showKeyList(title, keys, currentKey, findMore) {
  const list = $('keys');
  const scrollTop = list.dataset.title === title ? list.scrollTop : 0;
  const prefix = commonPrefix(keys);
  list.hidden = !keys.length;
  list.dataset.title = title;
  setChildren(
    list,
    h('header', h('h2', title), h('span.soft.small', 'largest first')),
    prefix && h('p.shared.soft.small', 'All start with ', renderKeyName(prefix)),
    keys.map(each => renderKeyRow(each, prefix, currentKey)),
    findMore && button('Find more', findMore, 'line'),
  );
  list.scrollTop = scrollTop;
}

export const keyListTitle = () => (latest.memory?.is_estimate ? 'Keys in the sample' : 'Keys');

// Preview the largest key, unless reading it would count as an access.
async function previewLargestKey(keys, isCurrent) {
  if (!keys.length) return;
  const container = h(
    'div.example',
    h('h2', 'The largest of these is ', screenLink('key', keys[0].key), '.'),
  );
  $('detail').append(container);
  if (latest.activity?.counts_as_use !== false) return;
  const keyInfo = await callApi('key', { key: keys[0].key, cursor: '' });
  if (isCurrent() && keyInfo.exists) container.append(renderPreview(keyInfo) || '');
}

export function showAllKeys(isCurrent) {
  const { keys, bytes, largest } = latest.memory;
  const verb = keys === 1 ? 'takes' : 'take';
  showHeadline(
    `${capitalize(formatCount(keys, 'key'))} ${verb} ${formatSize(bytes)}.`,
    `With more than ${FEW_KEYS_MAX} keys, this becomes a map of your memory.`,
  );
  showKeyList('All keys', largest);
  setChildren($('detail'));
  return previewLargestKey(largest, isCurrent);
}

function barChart(title, labels, shares, classNames = []) {
  function renderRow(label, i) {
    const value = shares[i] ? formatPercent(shares[i]) : h('span.soft', '–');
    const bar = percentBar(shares[i], classNames[i]);
    return h('p.row', h('span.soft', label), bar, h('span', value));
  }
  return h('section', h('h2', title), labels.map(renderRow));
}

function ttlChart({ expiring_share, longest_lifetime_ms }, { ttls }) {
  const subject = expiring_share === 1 ? 'All' : formatPercent(expiring_share);
  const title = expiring_share
    ? `${subject} expire within ${formatDuration(longest_lifetime_ms)}.`
    : 'None of them expires.';
  return barChart(title, ['within an hour', 'within a day', 'later', 'never'], ttls);
}

function usageChart(group, { uses }) {
  const labels = USAGE_LABELS[latest.memory.usage];
  const unusedIndex = latest.memory.usage === 'idle_s' ? 3 : 0;
  const unusedShare = uses[unusedIndex];
  const title = unusedShare ? `${formatPercent(unusedShare)} are ${labels.unused}.` : labels.title;
  const stripes = isWasted(group) ? 'unread.bad' : 'unread';
  return barChart(title, labels.classes, uses, { [unusedIndex]: stripes });
}

function sizeChart({ typical_bytes, size_bounds, sizes }) {
  const labels = [...size_bounds.map(bound => `up to ${formatSize(bound)}`), 'larger'];
  return barChart(`A typical key takes ${formatSize(typical_bytes)}.`, labels, sizes);
}

function nodeChart(group, { nodes }) {
  const title = group.node
    ? `Node ${group.node} has nearly all of them.`
    : 'Distribution across nodes';
  const labels = nodes.map(([n]) => `node ${n}`);
  const shares = nodes.map(([, share]) => share);
  const colors = nodes.map(([n]) => shardColorClass(n));
  return barChart(title, labels, shares, colors);
}

function renderPatternAdvice(group) {
  if (isWasted(group)) {
    const label = USAGE_LABELS[latest.memory.usage].unused;
    const waste = h('b.signal', `${formatSize(group.unused_bytes)} are ${label}`);
    return ['They have no TTL, and ', waste, '.'];
  }
  const expiration = describeExpiration(group);
  const needsSubject = /^(never|expire)/.test(expiration);
  return needsSubject ? `They ${expiration}.` : `${capitalize(expiration)}.`;
}

export async function showPattern(group, isCurrent, searchFor) {
  const details = await callApi('pattern', { pattern: group.pattern });
  if (!isCurrent()) return;
  if (details.error) return showHeadline(formatError(details));
  const { is_estimate } = latest.memory;
  const size = `${is_estimate ? 'about ' : ''}${formatSize(group.bytes)}`;
  const basis = is_estimate && ` Estimated from ${formatCount(group.sampled_keys, 'key')}.`;
  showHeadline(
    [renderKeyName(group.pattern, 60), ` takes ${size} in ${formatKeyCount(group)}.`],
    [breadcrumbs(), renderPatternAdvice(group), basis],
  );
  showKeyList(keyListTitle(), details.keys, null, is_estimate && searchFor);
  const charts = [
    ttlChart(group, details),
    details.uses.some(Boolean) && usageChart(group, details),
    group.bytes > 0 && sizeChart(details),
    details.nodes.length > 1 && nodeChart(group, details),
  ];
  setChildren($('detail'), deleteButton(group.pattern), h('div.charts', charts));
  await previewLargestKey(details.keys, isCurrent);
}

// The most recent search. It only continues when the user asks for more.
let lastSearch = {};
export const searchContaining = key => lastSearch.keys?.has(key) && lastSearch;
export const searchResults = () => [...lastSearch.keys.values()].sort((a, b) => b.bytes - a.bytes);

function renderScanProgress(scannedCount, findMore) {
  if (!findMore) return 'All keys were scanned.';
  return [`Scanned about ${formatCount(scannedCount, 'key')}. `, button('Scan more', findMore)];
}

export async function showSearch(pattern, isCurrent, isContinuation = false) {
  if (!isContinuation) {
    showHeadline(['Searching for ', renderKeyName(pattern, 60), ' …'], breadcrumbs());
    const sampled = await callApi('pattern', { pattern });
    if (!isCurrent()) return;
    const knownKeys = latest.memory?.is_estimate ? (sampled.keys ?? []) : [];
    const keys = new Map(knownKeys.map(each => [each.key, each]));
    lastSearch = { pattern, cursors: null, scannedCount: 0, keys };
  }
  const search = lastSearch;
  const page = await callApi('search', { pattern, cursors: search.cursors });
  if (!isCurrent()) return;
  if (page.error) return showHeadline(formatError(page), breadcrumbs());
  for (const each of page.keys) search.keys.set(each.key, each);
  search.cursors = page.cursors;
  search.scannedCount += page.looked_at;

  const keys = searchResults();
  const findMore = page.cursors && (() => showSearch(pattern, isCurrent, true));
  const suffix = findMore ? ' so far' : '';
  const count = keys.length ? formatCount(keys.length, 'key') : 'nothing';
  const notes = page.notes.map(note => h('span.signal', ` ${note}`));
  updateChildren($('headline'), renderKeyName(pattern, 60), ` matches ${count}${suffix}.`);
  setChildren($('advice'), breadcrumbs(), renderScanProgress(search.scannedCount, findMore), notes);
  showKeyList(`Found${suffix}`, keys, null, findMore);
  setChildren($('detail'), (keys.length > 0 || findMore) && deleteButton(pattern));
  await previewLargestKey(keys, isCurrent);
}
