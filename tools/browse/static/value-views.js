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
  const escapeUnit = unit => `\\u${hex(unit.charCodeAt(0), 4)}`;
  return text.replace(/[\p{Cc}\p{Cf}]/gu, char => char.split('').map(escapeUnit).join(''));
}

const isLeaf = value => typeof value !== 'object' || !value;

function formatLeaf(value) {
  if (typeof value !== 'string') return String(value);
  return escapeInvisible(JSON.stringify(truncate(value, 10_000)));
}

export function toJson(value, indent) {
  const keepBigInt = (_, each) => (typeof each === 'bigint' ? JSON.rawJSON(String(each)) : each);
  return JSON.stringify(value, keepBigInt, indent);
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
    const batch = entries.slice(children.length, children.length + TREE_BATCH_SIZE);
    for (const [field, each] of batch) {
      children.push(renderTree(each, isList ? null : field, depth + 1));
    }
    const more = children.length < entries.length && h('div', button('Show more', renderNextBatch));
    setChildren(details, summary, children, more, h('span', end));
  }
  details.open = !depth || (depth < 2 && entries.length < 13);
  if (details.open) renderNextBatch();
  return details;
}

function bytesOf(text) {
  // Every second part is an escape.
  const parts = text.split(/(\\x[0-9a-f]{2})/);
  return parts.flatMap((part, i) =>
    i % 2 ? parseInt(part.slice(2), 16) : [...new TextEncoder().encode(part)],
  );
}

const hex = (n, width) => n.toString(16).padStart(width, '0');

function renderHexLine(bytes, offset) {
  const digits = bytes.map(byte => hex(byte, 2)).join(' ');
  const letters = bytes.map(byte => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : '·'));
  return [
    h('span.soft', hex(offset, 4)),
    `  ${digits.padEnd(47)}  `,
    h('span.soft', letters.join('')),
    '\n',
  ];
}

function renderHexDump({ text, start }) {
  const bytes = bytesOf(text);
  const lines = [];
  for (let offset = 0; offset < bytes.length; offset += 16) {
    lines.push(renderHexLine(bytes.slice(offset, offset + 16), start + offset));
  }
  return h('pre', lines);
}

// A stream's IDs are usually times, but clients can also choose small numbers.
function timestampOf(type, id) {
  const hasTimes = type === 'stream' || type === 'TSDB-TYPE';
  return hasTimes && parseInt(id) > 1e11 && formatTimestamp(parseInt(id));
}

function renderCell(type, row, i) {
  if (row.pickle && i === row.cells.length - 1) {
    return h('td', h('span.soft', 'pickle: '), escapeInvisible(row.pickle));
  }
  const text = row.cells[i];
  const isLabel = i === 0 && TYPES[type].columns.length > 1 && type !== 'zset';
  const time = i === 0 && timestampOf(type, text);
  const isTruncated = row.lengths?.[i] > bytesOf(text).length;
  return h(
    `td.${isLabel ? 'label' : ''}.${time ? 'timed' : ''}`,
    text,
    time && h('div.small', time),
    isTruncated && h('span.soft', ` … cut, of ${formatSize(row.lengths[i])}`),
  );
}

function renderRows({ type, rows }, actionsOf) {
  function renderRow(row) {
    const cells = row.cells.map((_, i) => renderCell(type, row, i));
    return h('tr', cells, actionsOf && h('td', actionsOf(row)));
  }
  const headings = TYPES[type].columns.map(column => h('th', column));
  const actionsHeading = actionsOf && h('th', h('span.unseen', 'actions'));
  const head = h('thead', h('tr', headings, actionsHeading));
  return h('table', head, h('tbody', rows.map(renderRow)));
}

function renderTable(columns, rows) {
  function renderRow(row) {
    const cells = row.map(value => h('td', String(value ?? '–')));
    return h('tr', cells);
  }
  const headings = columns.map(column => h('th', column));
  return h('table', h('thead', h('tr', headings)), h('tbody', rows.map(renderRow)));
}

const formatIdleTime = ms => (ms < 1000 ? `${ms} ms` : formatDuration(Number(ms)));

function truncationNote(rows, total) {
  return rows.length < total ? ` (${rows.length} of ${formatNumber(total)})` : '';
}

function renderConsumers({ consumers, consumer_count }) {
  const columns = [`consumer${truncationNote(consumers, consumer_count)}`, 'pending', 'idle'];
  const rows = consumers.map(([consumer, count, ms]) => [consumer, count, formatIdleTime(ms)]);
  return renderTable(columns, rows);
}

function renderPendingEntries({ pending, pending_count }) {
  const title = `pending entry${truncationNote(pending, pending_count)}`;
  const rows = pending.map(([id, consumer, ms, count]) => [
    id,
    consumer,
    formatIdleTime(ms),
    count,
  ]);
  return renderTable([title, 'consumer', 'idle', 'deliveries'], rows);
}

function renderConsumerGroup(group) {
  const facts = [
    `${formatNumber(group.pending_count)} pending`,
    group.lag == null ? 'lag unknown' : `${formatNumber(group.lag)} not yet delivered`,
    `last delivered ID ${group.last_delivered_id}`,
  ];
  return [
    h('p.group', h('b', group.name), h('span.soft', ` ${facts.join(', ')}`)),
    group.consumers.length > 0 && renderConsumers(group),
    group.pending.length > 0 && renderPendingEntries(group),
  ];
}

function renderConsumerGroups({ groups, group_count }) {
  if (!group_count) return h('p', 'This stream has no consumer groups.');
  const total = formatCount(group_count, 'consumer group').replace('one', 'One');
  const shown = groups.length < group_count ? `, of which ${groups.length} are shown` : '';
  return [h('p', `${total}${shown}.`), groups.map(renderConsumerGroup)];
}

function renderProperties({ properties }) {
  const rows = properties.map(([name, value]) => [name, value === '' ? null : value]);
  return renderTable(['property', 'value'], rows);
}

// Return the available views of a value by tab name, starting with the default. `actionsOf` returns
// the buttons for a row.
export function viewsOf(keyInfo, actionsOf) {
  const views = {};
  if ('decoded' in keyInfo) views.Decoded = () => h('div.tree', renderTree(keyInfo.decoded));
  if (keyInfo.opcodes) views.Opcodes = () => h('pre', keyInfo.opcodes);
  if (keyInfo.rows) views.Data = () => renderRows(keyInfo, actionsOf);
  if (keyInfo.groups) {
    const tab = `Consumer groups (${formatNumber(keyInfo.group_count)})`;
    views[tab] = () => renderConsumerGroups(keyInfo);
  }
  if (keyInfo.properties) views.Properties = () => renderProperties(keyInfo);
  const isDecodedDocument = keyInfo.type === 'ReJSON-RL' && 'decoded' in keyInfo;
  if ('text' in keyInfo && !isDecodedDocument) {
    if (keyInfo.is_binary) {
      views.Bytes = () => renderHexDump(keyInfo);
    } else {
      views.Text = () => h('pre.text', keyInfo.text);
    }
  }
  return views;
}

export function renderView(view) {
  return view && h('div.value', { tabindex: 0, role: 'group', 'aria-label': 'Value' }, view());
}

export const renderPreview = keyInfo => renderView(Object.values(viewsOf(keyInfo))[0]);
export const isPaged = tab => ['Data', 'Bytes', 'Text'].includes(tab);

function describeDecoding(format) {
  if (format === 'pickle') {
    return 'This pickle was disassembled, not loaded, so none of its code has run. ';
  }
  return format && `Decoded from ${format}. `;
}

// Describe which part of the value is displayed.
export function describeVisibleRange(keyInfo, isFirstPage, tab) {
  const { type, format, rows, length, start, end, next } = keyInfo;
  if (!isPaged(tab)) return describeDecoding(format);
  if (rows) {
    const isComplete = isFirstPage && !next && rows.length >= length;
    if (isComplete) return `All ${formatCount(length, TYPES[type].unit)}. `;
    return `${formatNumber(rows.length)} of ${formatNumber(length)}. `;
  }
  const isPartial = 'start' in keyInfo && (start > 0 || next);
  if (!isPartial) return null;
  return `Bytes ${formatNumber(start)} to ${formatNumber(end)} of ${formatNumber(length)}. `;
}
