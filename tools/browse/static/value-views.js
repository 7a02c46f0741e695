// Render one page of a value as a table, a tree, text or a hex dump.

import { button, h, setChildren, truncate } from './dom.js';
import {
  formatCount,
  formatDuration,
  formatNumber,
  formatSize,
  formatTimestamp,
} from './format.js';

const TREE_BATCH_SIZE = 100;

export const TYPES = {
  string: { label: 'String', unit: 'byte' },
  hash: { label: 'Hash', unit: 'field', columns: ['field', 'value'] },
  set: { label: 'Set', unit: 'member', columns: ['member'] },
  zset: { label: 'Sorted set', unit: 'member', columns: ['member', 'score'] },
  list: { label: 'List', unit: 'element', columns: ['index', 'element'] },
  stream: { label: 'Stream', unit: 'entry', columns: ['ID', 'fields'] },
  'ReJSON-RL': { label: 'JSON' },
  'TSDB-TYPE': { label: 'Time series', unit: 'sample', columns: ['timestamp', 'value'] },
  vectorset: { label: 'Vector set', unit: 'element', columns: ['element', 'vector', 'attributes'] },
  'MBbloom--': { label: 'Bloom filter', phrase: 'a Bloom filter', unit: 'item' },
  MBbloomCF: { label: 'Cuckoo filter', unit: 'item' },
  'CMSk-TYPE': { label: 'Count-min sketch', unit: 'occurrence' },
  'TopK-TYPE': { label: 'Top-k list', unit: 'item', columns: ['item', 'count'] },
  'TDIS-TYPE': { label: 't-digest', unit: 'observation' },
  array: { label: 'Array', phrase: 'an array', unit: 'element' },
};

// Escape characters that are invisible or change the text direction.
function escapeInvisible(text) {
  return text.replace(/[\p{Cc}\p{Cf}]/gu, each =>
    each
      .split('')
      .map(unit => `\\u${unit.charCodeAt(0).toString(16).padStart(4, '0')}`)
      .join(''),
  );
}

const isLeaf = value => typeof value !== 'object' || !value;

function formatLeaf(value) {
  return typeof value === 'string'
    ? escapeInvisible(JSON.stringify(truncate(value, 10_000)))
    : String(value);
}

export function toJson(value, indent) {
  return JSON.stringify(
    value,
    (_, each) => (typeof each === 'bigint' ? JSON.rawJSON(String(each)) : each),
    indent,
  );
}

function renderInline(value) {
  if (isLeaf(value)) return formatLeaf(value);
  const isList = Array.isArray(value);
  const items = Object.entries(value).map(([field, each], i) => [
    h('span.soft', i > 0 && ', ', !isList && `${escapeInvisible(field)}: `),
    renderInline(each),
  ]);
  return isList ? ['[', items, ']'] : ['{ ', items, ' }'];
}

// Children are rendered lazily, in batches, when their parent is first expanded.
function renderTree(value, label, depth = 0) {
  const prefix = label != null && h('span.soft', `${escapeInvisible(truncate(label, 200))}: `);
  if (isLeaf(value) || (depth && toJson(value).length < 60)) {
    return h('div', prefix, renderInline(value));
  }
  const isList = Array.isArray(value);
  const entries = Object.entries(value);
  const end = isList ? ']' : '}';
  const summary = h(
    'summary',
    { 'data-more': ` ${formatCount(entries.length, 'item')} ▸ ${end}` },
    prefix,
    isList ? '[' : '{',
  );
  const details = h(
    'details',
    { ontoggle: () => details.children.length < 2 && renderNextBatch() },
    summary,
  );
  const children = [];
  function renderNextBatch() {
    children.push(
      ...entries
        .slice(children.length, children.length + TREE_BATCH_SIZE)
        .map(([field, each]) => renderTree(each, isList ? null : field, depth + 1)),
    );
    setChildren(
      details,
      summary,
      children,
      children.length < entries.length && h('div', button('Show more', renderNextBatch)),
      h('span', end),
    );
  }
  details.open = !depth || (depth < 2 && entries.length < 13);
  if (details.open) renderNextBatch();
  return details;
}

function bytesOf(text) {
  return text
    .split(/(\\x[0-9a-f]{2})/)
    .flatMap((part, i) =>
      i % 2 ? parseInt(part.slice(2), 16) : [...new TextEncoder().encode(part)],
    );
}

const hex = (n, width) => n.toString(16).padStart(width, '0');

function renderHexDump({ text, start }) {
  const bytes = bytesOf(text);
  return h(
    'pre',
    Array.from({ length: Math.ceil(bytes.length / 16) }, (_, i) => {
      const row = bytes.slice(i * 16, i * 16 + 16);
      const letters = row
        .map(byte => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : '·'))
        .join('');
      return [
        h('span.soft', hex(start + i * 16, 4)),
        `  ${row
          .map(byte => hex(byte, 2))
          .join(' ')
          .padEnd(47)}  `,
        h('span.soft', letters),
        '\n',
      ];
    }),
  );
}

function renderRows(keyInfo, actionsOf) {
  const { columns } = TYPES[keyInfo.type];
  const hasLabel = columns.length > 1 && keyInfo.type !== 'zset';
  // A stream's IDs are usually times, but clients can also choose small numbers.
  const timeOf = text =>
    (keyInfo.type === 'stream' || keyInfo.type === 'TSDB-TYPE') &&
    parseInt(text) > 1e11 &&
    formatTimestamp(parseInt(text));
  const cell = (row, text, i) =>
    row.pickle && i === row.cells.length - 1
      ? h('td', h('span.soft', 'pickle: '), escapeInvisible(row.pickle))
      : h(
          `td.${hasLabel && !i ? 'label' : ''}.${!i && timeOf(text) ? 'timed' : ''}`,
          text,
          !i && timeOf(text) && h('div.small', timeOf(text)),
          row.lengths?.[i] > bytesOf(text).length &&
            h('span.soft', ` … cut, of ${formatSize(row.lengths[i])}`),
        );
  return h(
    'table',
    h(
      'thead',
      h(
        'tr',
        columns.map(each => h('th', each)),
        actionsOf && h('th', h('span.unseen', 'actions')),
      ),
    ),
    h(
      'tbody',
      keyInfo.rows.map(row =>
        h(
          'tr',
          row.cells.map((text, i) => cell(row, text, i)),
          actionsOf && h('td', actionsOf(row)),
        ),
      ),
    ),
  );
}

function renderTable(columns, rows) {
  return h(
    'table',
    h(
      'thead',
      h(
        'tr',
        columns.map(each => h('th', each)),
      ),
    ),
    h(
      'tbody',
      rows.map(row =>
        h(
          'tr',
          row.map(each => h('td', String(each ?? '–'))),
        ),
      ),
    ),
  );
}

const formatIdleTime = ms => (ms < 1000 ? `${ms} ms` : formatDuration(Number(ms)));

function truncationNote(rows, total) {
  return rows.length < total ? ` (${rows.length} of ${formatNumber(total)})` : '';
}

function renderConsumerGroups({ groups, group_count }) {
  return [
    h(
      'p',
      group_count
        ? `${formatCount(group_count, 'consumer group').replace('one', 'One')}${groups.length < group_count ? `, of which ${groups.length} are shown` : ''}.`
        : 'This stream has no consumer groups.',
    ),
    groups.map(
      ({ name, consumers, consumer_count, pending, pending_count, last_delivered_id, lag }) => [
        h(
          'p.group',
          h('b', name),
          h(
            'span.soft',
            ` ${formatNumber(pending_count)} pending, ${lag == null ? 'lag unknown' : `${formatNumber(lag)} not yet delivered`}, last delivered ID ${last_delivered_id}`,
          ),
        ),
        consumers.length > 0 &&
          renderTable(
            [`consumer${truncationNote(consumers, consumer_count)}`, 'pending', 'idle'],
            consumers.map(([consumer, count, ms]) => [consumer, count, formatIdleTime(ms)]),
          ),
        pending.length > 0 &&
          renderTable(
            [
              `pending entry${truncationNote(pending, pending_count)}`,
              'consumer',
              'idle',
              'deliveries',
            ],
            pending.map(([id, consumer, ms, count]) => [id, consumer, formatIdleTime(ms), count]),
          ),
      ],
    ),
  ];
}

// Return the available views of a value by tab name, starting with the default. `actionsOf` returns
// the buttons for a row.
export function viewsOf(keyInfo, actionsOf) {
  return Object.fromEntries(
    [
      'decoded' in keyInfo && ['Decoded', () => h('div.tree', renderTree(keyInfo.decoded))],
      keyInfo.opcodes && ['Opcodes', () => h('pre', keyInfo.opcodes)],
      keyInfo.rows && ['Data', () => renderRows(keyInfo, actionsOf)],
      keyInfo.groups && [
        `Consumer groups (${formatNumber(keyInfo.group_count)})`,
        () => renderConsumerGroups(keyInfo),
      ],
      keyInfo.properties && [
        'Properties',
        () =>
          renderTable(
            ['property', 'value'],
            keyInfo.properties.map(([field, each]) => [field, each === '' ? null : each]),
          ),
      ],
      'text' in keyInfo &&
        !(keyInfo.type === 'ReJSON-RL' && 'decoded' in keyInfo) &&
        (keyInfo.is_binary
          ? ['Bytes', () => renderHexDump(keyInfo)]
          : ['Text', () => h('pre.text', keyInfo.text)]),
    ].filter(Boolean),
  );
}

export function renderView(view) {
  return view && h('div.value', { tabindex: 0, role: 'group', 'aria-label': 'Value' }, view());
}

export const renderPreview = keyInfo => renderView(Object.values(viewsOf(keyInfo))[0]);
export const isPaged = tab => ['Data', 'Bytes', 'Text'].includes(tab);

// Describe which part of the value is displayed.
export function describeVisibleRange(keyInfo, isFirstPage, tab) {
  if (!isPaged(tab)) {
    return keyInfo.format === 'pickle'
      ? 'This pickle was disassembled, not loaded, so none of its code has run. '
      : keyInfo.format && `Decoded from ${keyInfo.format}. `;
  }
  if (keyInfo.rows) {
    return isFirstPage && !keyInfo.next && keyInfo.rows.length >= keyInfo.length
      ? `All ${formatCount(keyInfo.length, TYPES[keyInfo.type].unit)}. `
      : `${formatNumber(keyInfo.rows.length)} of ${formatNumber(keyInfo.length)}. `;
  }
  return (
    'start' in keyInfo &&
    (keyInfo.start > 0 || keyInfo.next) &&
    `Bytes ${formatNumber(keyInfo.start)} to ${formatNumber(keyInfo.end)} of ${formatNumber(keyInfo.length)}. `
  );
}
