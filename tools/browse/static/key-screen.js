// The key screen: a key's metadata, one page of its value, and the available actions.

import { callApi, latest, nodeName, primaries } from './api.js';
import {
  $,
  button,
  h,
  renderKeyName,
  screenLink,
  setChildren,
  showHeadline,
  showToast,
  svg,
} from './dom.js';
import { openEditDialog } from './edits.js';
import {
  USAGE_LABELS,
  formatCount,
  formatDuration,
  formatError,
  formatNumber,
  formatPercent,
  formatSize,
} from './format.js';
import {
  FEW_KEYS_MAX,
  breadcrumbs,
  keyListTitle,
  searchContaining,
  searchResults,
  showKeyList,
} from './screens.js';
import { highlightTile } from './treemap.js';
import {
  TYPES,
  describeVisibleRange,
  isPaged,
  renderView,
  toJson,
  viewsOf,
} from './value-views.js';

const SLOT_COUNT = 16_384;
const CACHE_STATE_LABELS = {
  absent: 'caches a "not found" result',
  loading: 'is being loaded',
  failed: 'caches a loading error',
};

// For each type, the commands that update, re-read and remove a row.
const ROW_COMMANDS = {
  hash: (key, [field]) => ({
    writeCommand: value => ['HSET', key, field, value],
    readCommand: ['HGET', key, field],
    removeCommand: ['HDEL', key, field],
  }),
  zset: (key, [member]) => ({
    writeCommand: value => ['ZADD', key, 'XX', value, member],
    readCommand: ['ZSCORE', key, member],
    removeCommand: ['ZREM', key, member],
  }),
  list: (key, [index]) => ({
    writeCommand: value => ['LSET', key, index, value],
    readCommand: ['LINDEX', key, index],
  }),
  set: (key, [member]) => ({ removeCommand: ['SREM', key, member] }),
  stream: (key, [id]) => ({ removeCommand: ['XDEL', key, id] }),
};

function renderSlotRing(slot) {
  const arcs = primaries().flatMap(node =>
    node.slots
      .split(/[ ,]+/)
      .slice(0, 50)
      .map(range => [...range.split('-').map(Number)])
      .map(([first, last = first]) =>
        svg('circle', {
          r: 15,
          fill: 'none',
          stroke: `var(--c${node.shard % 8})`,
          'stroke-width': 6,
          pathLength: SLOT_COUNT,
          'stroke-dasharray': `${Math.max(0, last - first - 200)} ${SLOT_COUNT}`,
          transform: `rotate(${(first / SLOT_COUNT) * 360 - 88})`,
        }),
      ),
  );
  return svg(
    'svg',
    { width: 44, height: 44, viewBox: '-22 -22 44 44', 'aria-hidden': true },
    arcs,
    svg('circle', {
      cy: -15,
      r: 5,
      fill: 'var(--ink)',
      stroke: 'var(--paper)',
      'stroke-width': 2,
      transform: `rotate(${(slot / SLOT_COUNT) * 360})`,
    }),
  );
}

function headlineOf({ cache, type, length, format, decoded }) {
  if (cache && cache.kind !== 'value') return CACHE_STATE_LABELS[cache.kind];
  if (cache) {
    return cache.fresh_ms == null
      ? 'is cached with no TTL'
      : cache.fresh_ms > 0
        ? `is fresh for another ${formatDuration(cache.fresh_ms).replace(/^(an?|one) /, '')}`
        : `has been stale for ${formatDuration(-cache.fresh_ms)}`;
  }
  if (format === 'HyperLogLog') {
    return `is a HyperLogLog of about ${formatCount(Number(decoded.estimated_count), 'distinct element')}`;
  }
  if (format === 'pickle') return 'is a string that holds a pickle';
  if (format) return type === 'string' ? 'is a string that holds JSON' : 'is a JSON document';
  if (length == null) return `has type ${type}`;
  return `is ${TYPES[type].phrase ?? `a ${TYPES[type].label.toLowerCase()}`} of ${type === 'string' && length > 999 ? formatSize(length) : formatCount(Number(length), TYPES[type].unit)}`;
}

function adviceOf({ key, node, use, usage }) {
  const slow = latest.activity?.slow.commands.find(each => each.key === key);
  const hot = latest.activity?.hot.keys.find(each => each.key === key);
  if (slow) {
    return `${slow.command} on this key blocked ${nodeName(slow.node)} for ${formatNumber(Math.round(slow.ms))} ms.`;
  }
  if (hot) return `It gets about ${formatPercent(hot.share)} of ${nodeName(node)}'s requests.`;
  return use != null && USAGE_LABELS[usage].describeKey(use);
}

function renderMetadata(keyInfo) {
  const item = (label, value, className = '') =>
    h('div', h('dt', label), h(`dd.${className}`, value));
  const { cache, expires_in_ms, slot } = keyInfo;
  return h(
    'dl.facts',
    item('Type', cache ? 'clustrio.Cache' : (TYPES[keyInfo.type]?.label ?? keyInfo.type)),
    item('Memory', formatSize(keyInfo.bytes)),
    cache?.fresh_ms == null &&
      item('Expires', expires_in_ms == null ? 'never' : `in ${formatDuration(expires_in_ms)}`),
    cache && item('Loaded in', `${formatNumber(cache.load_ms)} ms`),
    cache?.tags.length > 0 && item('Tags', renderKeyName(cache.tags.join(', ')), 'tags'),
    slot != null &&
      h(
        'div.home',
        { title: keyInfo.address },
        h('dt', renderSlotRing(slot), `Slot ${formatNumber(slot)}`),
        h('dd', `Node ${keyInfo.node}`),
      ),
  );
}

function renderFreshnessBar({ cache, expires_in_ms }) {
  const span = (className, ms, ...text) =>
    ms > 0 && h(`p.${className}`, { style: { flex: `${ms} 1 0` } }, h('i'), text);
  const stale_ms = Math.min(cache.stale_ms, expires_in_ms);
  return h(
    'div.life',
    span(
      'past.soft',
      cache.age_ms,
      h('span.wide', 'stored '),
      `${formatDuration(cache.age_ms)} ago`,
    ),
    span(
      'fresh',
      cache.fresh_ms,
      h('b', 'now'),
      h('span.wide', `, fresh for ${formatDuration(cache.fresh_ms)}`),
    ),
    span('stale.soft', stale_ms, 'stale', h('span.wide', ` for ${formatDuration(stale_ms)}`)),
  );
}

function renderToolbar(keyInfo, tabs, currentTab, draw) {
  const { key, cache, version } = keyInfo;
  const isJson = keyInfo.type === 'ReJSON-RL';
  const isDecoded = 'decoded' in keyInfo;
  const tab = text =>
    h('button', { 'aria-pressed': text === currentTab, onclick: () => draw(text) }, text);
  const action = (text, edit) => button(text, () => openEditDialog(edit), 'line');
  const copy = () =>
    navigator.clipboard.writeText(toJson(keyInfo.decoded, 2)).then(
      () => showToast('Copied as JSON.'),
      () => showToast('The browser does not allow copying.'),
    );
  return h(
    'div.tools',
    tabs.length > 1 && tabs.map(tab),
    h('span'),
    version &&
      action('Edit', {
        title: 'Change the value',
        text: keyInfo.text,
        version,
        readCommand: [isJson ? 'JSON.GET' : 'GET', key],
        writeCommand: value =>
          isJson ? ['JSON.SET', key, '$', value, 'XX'] : ['SET', key, value, 'XX', 'KEEPTTL'],
      }),
    isDecoded && button('Copy', copy, 'line'),
    !cache &&
      action('TTL', {
        title: 'Set the TTL in seconds, or leave it empty to never expire.',
        text: keyInfo.expires_in_ms == null ? '' : String(Math.ceil(keyInfo.expires_in_ms / 1000)),
        isSingleLine: true,
        writeCommand: value => (value.trim() ? ['EXPIRE', key, value.trim()] : ['PERSIST', key]),
      }),
    action(cache ? 'Invalidate' : 'Delete', {
      title: cache
        ? 'Invalidate this entry? The next caller will reload it.'
        : 'Permanently delete this key?',
      writeCommand: () => ['UNLINK', key],
    }),
  );
}

// Truncated rows have no version and get no actions, since they can't be addressed or written back.
function rowActions({ key, type }) {
  return ({ cells, version }) => {
    const { writeCommand, readCommand, removeCommand } = ROW_COMMANDS[type](key, cells);
    return (
      version && [
        writeCommand &&
          button(
            'Edit',
            () =>
              openEditDialog({
                title: `Change the ${TYPES[type].columns[1]}`,
                text: cells[1],
                isSingleLine: type === 'zset',
                writeCommand,
                readCommand,
                version,
              }),
            '',
          ),
        removeCommand &&
          button(
            'Remove',
            () =>
              openEditDialog({
                title: `Remove this ${TYPES[type].unit}?`,
                writeCommand: () => removeCommand,
                readCommand,
                version,
              }),
            '',
          ),
      ]
    );
  };
}

// Return the keys to list next to this one: the search results that led here, or else the keys with
// the same pattern.
async function relatedKeys(key) {
  const { memory } = latest;
  if (searchContaining(key)) {
    return { title: 'Found', keys: searchResults(), pattern: searchContaining(key).pattern };
  }
  if (memory?.keys <= FEW_KEYS_MAX) return { title: 'All keys', keys: memory.largest };
  const { pattern, keys = [] } = await callApi('related', { key });
  return {
    title: keyListTitle(),
    keys: keys.length > 1 ? keys : [],
    pattern: keys.length > 1 ? pattern : null,
    tile: pattern,
  };
}

// `cursors` holds the cursor of every page from the first to the current one.
export async function showKey(key, isCurrent, cursors = ['']) {
  const [keyInfo, related] = await Promise.all([
    callApi('key', { key, cursor: cursors.at(-1) }),
    relatedKeys(key),
  ]);
  if (!isCurrent()) return;
  highlightTile(related.tile ?? related.pattern);
  showKeyList(related.title, related.keys, key);
  if (!keyInfo.exists) {
    const slotNote =
      keyInfo.slot != null &&
      `It would be in slot ${formatNumber(keyInfo.slot)}, on node ${keyInfo.node}. `;
    if (keyInfo.error) {
      showHeadline(
        [renderKeyName(key, 60), ' cannot be read.'],
        [breadcrumbs(), h('span.signal', formatError(keyInfo))],
      );
    } else {
      showHeadline(
        ['There is no key ', renderKeyName(key, 60), '.'],
        [
          breadcrumbs(),
          slotNote,
          screenLink('search', `*${key}*`, 'Search for keys that contain this name'),
        ],
      );
    }
    setChildren($('detail'));
    return !keyInfo.error;
  }
  showHeadline(
    [renderKeyName(key, 60), ` ${headlineOf(keyInfo)}.`],
    [breadcrumbs(related.pattern), adviceOf(keyInfo)],
  );
  const pageButton = (text, pageCursors) => [
    button(text, () => showKey(key, isCurrent, pageCursors)),
    ' ',
  ];
  const views = viewsOf(keyInfo, ROW_COMMANDS[keyInfo.type] && rowActions(keyInfo));
  const tabs = Object.keys(views);
  const draw = tab =>
    setChildren(
      $('detail'),
      key.length > 60 && h('p.whole', renderKeyName(key, 10_000)),
      renderMetadata(keyInfo),
      keyInfo.cache?.fresh_ms != null && renderFreshnessBar(keyInfo),
      renderToolbar(keyInfo, tabs, tab, draw),
      renderView(views[tab]),
      h(
        'p.note',
        keyInfo.note && `${keyInfo.note} `,
        describeVisibleRange(keyInfo, cursors.length === 1, tab),
        cursors.length > 1 && pageButton('Previous', cursors.slice(0, -1)),
        keyInfo.next &&
          ((!keyInfo.rows && !('text' in keyInfo)) || isPaged(tab)) &&
          pageButton('Next', [...cursors, keyInfo.next]),
        keyInfo.counts_as_use && 'On this server, opening a key counts as an access.',
      ),
    );
  draw((cursors.length > 1 && tabs.find(isPaged)) || tabs[0]);
  return true;
}
