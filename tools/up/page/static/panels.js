// The panels around the ring: the headline, the toolbar, the incident log and the lists.

import { $, setHtml, setText } from './dom.js';
import { headlineFor } from './headline.js';
import {
  FAULT_LABELS,
  describePlan,
  escapeHtml,
  formatClock,
  formatNumber,
  formatSeconds,
  incidentSummary,
  incidentTitle,
  repairLabel,
} from './messages.js';
import { isDown, isServing, slotCountOf } from './nodes.js';
import { SLOT_COUNT, keySlot, ownerOf, rangesOf } from './slots.js';
import { shardFill, shardOutline } from './svg.js';

const FAULT_BUTTONS = [
  ['kill', 'Kill', 'K'],
  ['pause', 'Freeze', 'P'],
  ['isolate', 'Cut off', 'C'],
  ['throttle', 'Slow down', 'S'],
];

export function paintHeadline(state, problem) {
  const headline = headlineFor(state, problem);
  setText($('headline'), headline.text);
  const button = headline.nodeToRepair
    ? `<button data-act="heal" data-n="${headline.nodeToRepair.n}" data-key="advice">${repairLabel(headline.nodeToRepair.fault, `node ${headline.nodeToRepair.n}`)}</button>`
    : '';
  setHtml($('advice'), `<span>${headline.advice}</span>${button}`);
}

export function paintToolbar(state, view) {
  const node = state.nodes.get(view.selectedNode) ?? state.nodes.values().next().value;
  if (!node) return;
  if (view.moveSource) {
    setHtml(
      $('tools'),
      `<span class="who"><b>Where should the slots of node ${view.moveSource} go?</b><span class="soft small">Choose another primary.</span></span><button data-act="cancel" data-key="cancel">Cancel<kbd>Esc</kbd></button>`,
    );
    return;
  }
  const slots = slotCountOf(state, node.n);
  const description = node.primary
    ? isDown(node)
      ? `replaced by node ${node.primary}`
      : `replica of node ${node.primary}`
    : slots
      ? `${formatNumber(slots)} slots`
      : 'no slots';
  const button = (verb, text, key) =>
    `<button data-act="${verb}" data-key="${verb}">${text}<kbd>${key}</kbd></button>`;
  const wipe = state.plan ? button('wipe', 'Wipe its disk', 'W') : '';
  const buttons = node.fault
    ? node.fault === 'wipe'
      ? ''
      : `<button class="go" data-act="heal" data-key="heal">${repairLabel(node.fault, 'it')}<kbd>R</kbd></button>${wipe}`
    : wipe +
      FAULT_BUTTONS.map(tool => button(...tool)).join('') +
      (node.primary ? button('failover', 'Take over', 'T') : '') +
      (slots && state.nodes.size > 1 ? button('move', 'Move slots', 'M') : '');
  setHtml(
    $('tools'),
    `<span class="who"><b>Node ${node.n}${node.zone ? ` <span class="soft small">in ${escapeHtml(node.zone)}</span>` : ''}</b><span class="soft small">${description} · ${escapeHtml(node.addr.replace('127.0.0.1:', 'port '))}</span></span>${buttons}${view.isLive ? button('add', 'Add a node', 'A') : ''}`,
  );
}

// --- the incident log: newest incident first, with its events in chronological order -------------

const incidentElements = new Map();

export function paintIncidentLog(state, view) {
  const log = $('story');
  $('quiet').hidden = state.incidents.length > 0;
  const keys = new Set();
  for (const incident of state.incidents) {
    const key = `${incident.t}`;
    keys.add(key);
    let element = incidentElements.get(key);
    if (!element) {
      element = document.createElement('details');
      element.className = 'incident';
      element.innerHTML = '<summary><h2></h2><time></time></summary><ol></ol>';
      // Only the newest incident is expanded.
      for (const other of incidentElements.values()) other.open = false;
      element.open = true;
      // Collapse the connection instructions to make room for the incident log.
      $('connecting').open = false;
      incidentElements.set(key, element);
      log.prepend(element);
      log.scrollTop = 0;
    }
    // Skip unchanged incidents. Only the latest changes, unless the user rewinds.
    if (element.dataset.changed === `${incident.lastSeq}`) continue;
    element.dataset.changed = incident.lastSeq;
    const [title, time] = element.firstChild.children;
    setText(title, incidentTitle(incident));
    setText(time, formatClock(incident.t).slice(0, -3));
    paintLines(element.lastChild, incident, view);
  }
  for (const [key, element] of incidentElements) {
    if (keys.has(key)) continue;
    element.remove();
    incidentElements.delete(key);
  }
}

// Scroll the incident log just enough to reveal a new line, without scrolling the page.
function scrollToLine(item) {
  const log = $('story');
  const overflow = item.getBoundingClientRect().bottom + 20 - log.getBoundingClientRect().bottom;
  if (overflow > 0 && getComputedStyle(log).overflowY === 'auto') log.scrollTop += overflow;
}

// Update lines in place instead of recreating them, so that screen readers announce each only once.
function paintLines(list, incident, view) {
  while (list.children.length > incident.lines.length) list.lastChild.remove();
  incident.lines.forEach((line, i) => {
    let item = list.children[i];
    if (item && item.dataset.id !== line.id) {
      while (list.children.length > i) list.lastChild.remove();
      item = null;
    }
    const isNew = !item;
    if (isNew) {
      item = document.createElement('li');
      item.dataset.id = line.id;
      item.innerHTML = '<time></time><div></div>';
      list.append(item);
    }
    item.className = line.isSummary ? 'end' : '';
    setText(
      item.firstChild,
      line.t === incident.t ? '0 s' : `+${formatSeconds(line.t - incident.t).slice(0, -2)}`,
    );
    const text = line.isSummary ? incidentSummary(incident) : line.text;
    const question = line.question
      ? `<details><summary>${line.question}</summary><p>${line.answer}</p></details>`
      : '';
    const replayButton = line.isSummary
      ? `<button data-do="again" data-t="${incident.t}" data-key="again${incident.t}" class="line">Watch again in slow motion</button>`
      : '';
    setHtml(item.lastChild, `<span>${text}</span>${question}${replayButton}`);
    if (isNew && incident === view.incident) scrollToLine(item);
  });
}

// ---- lists ------------------------------------------------------------------------------------------

function nodeIcon(node) {
  const attributes = isDown(node)
    ? 'fill="none" stroke="var(--signal)" stroke-width="2" stroke-dasharray="3 2.5"'
    : `fill="${shardFill(node.shard)}" stroke="${shardOutline(node.shard)}" stroke-width="1.5"`;
  const hole = node.primary && !isDown(node) ? `<circle r="6.5" fill="var(--paper)"/>` : '';
  return `<svg class="dot" width="22" height="22" viewBox="-11 -11 22 22" aria-hidden="true"><circle r="9.5" ${attributes}/>${hole}<text class="${node.primary || isDown(node) ? '' : 'on'}" y="3.8">${node.n}</text></svg>`;
}

function statusOf(state, node) {
  if (node.removed) return '<span class="soft small">removed</span>';
  if (node.fault) {
    return `<span class="signal">${node.crashed ? 'crashed' : FAULT_LABELS[node.fault].state}</span>`;
  }
  if (node.failedAt) return '<span class="signal">failed</span>';
  if (node.primary && state.lagBytes[node.n]) {
    return `<span class="soft small">${(state.lagBytes[node.n] / 1e6).toFixed(1)} MB behind</span>`;
  }
  if (node.primary) {
    return `<span class="soft small">${node.isSyncing ? 'syncing' : 'in sync'}</span>`;
  }
  const slots = slotCountOf(state, node.n);
  return `<span class="soft small">${isServing(node) ? `${formatNumber(slots)} slots` : 'starting'}</span>`;
}

// Paint the shard and replica counts of a self-managing cluster, and its current plan.
export function paintPlan({ plan }) {
  $('plan').hidden = !plan;
  for (const element of document.querySelectorAll('.planned')) element.hidden = !plan;
  if (!plan) return;
  const stepper = (name, min, suffix) => {
    const button = (delta, sign, label) =>
      `<button class="line" data-shape="${name}" data-by="${delta}" data-key="${name}${delta}" aria-label="One ${name.slice(0, -1)} ${label}" ${plan[name] + delta < min ? 'disabled' : ''}>${sign}</button>`;
    return `<div><span><b>${formatNumber(plan[name])}</b> ${name.slice(0, plan[name] === 1 ? -1 : undefined)}${suffix}</span>${button(-1, '−', 'fewer')}${button(1, '+', 'more')}</div>`;
  };
  setHtml(
    $('shape'),
    plan.shards === null ? '' : stepper('shards', 1, '') + stepper('replicas', 0, ' per shard'),
  );
  // After a manual change, automatic management is suspended until the shape is set again.
  const resume = plan.reason.includes('set the shape')
    ? '<button class="line" data-shape="shards" data-by="0" data-key="resume">Resume automatic management</button>'
    : '';
  const warnings = plan.warnings
    .map(text => `<p class="signal">Warning: ${escapeHtml(text)}.</p>`)
    .join('');
  setHtml(
    $('planned'),
    `<p class="${plan.state === 'blocked' ? 'signal' : 'soft'}">${describePlan(plan)}</p>${resume}${warnings}`,
  );
}

export function paintNodeList(state, view) {
  const firstSlot = node => rangesOf(state.slotMap, node.n)[0]?.first ?? SLOT_COUNT;
  const nodes = [...state.nodes.values()];
  const primaries = nodes
    .filter(node => !node.primary || !state.nodes.has(node.primary))
    .sort((a, b) => firstSlot(a) - firstSlot(b));
  const rows = primaries.flatMap(node => [
    node,
    ...nodes.filter(replica => replica.primary === node.n),
  ]);
  const down = rows.filter(node => isDown(node) && !node.removed).length;
  const port = node => escapeHtml(node.addr.replace('127.0.0.1', ''));
  const name = node =>
    node.primary ? (isDown(node) ? 'was replaced' : `replica of ${node.primary}`) : port(node);
  setHtml(
    $('count'),
    `${nodes.length} nodes${down ? `, <span class="signal">${down} down</span>` : ''}`,
  );
  setHtml(
    $('nodes'),
    `${rows
      .map(
        node =>
          `<li><button class="${node.primary ? 'copy' : ''}" data-pick="${node.n}" data-key="row${node.n}" aria-pressed="${view.selectedNode === node.n}">${nodeIcon(node)}<span>${name(node)}${node.zone ? ` <span class="soft small">${escapeHtml(node.zone)}</span>` : ''}</span>${statusOf(state, node)}</button></li>`,
      )
      .join('')}`,
  );
  const hotKeys = state.loadSamples.at(-1)?.hot ?? [];
  $('hot').hidden = !hotKeys.length;
  setHtml(
    $('hot'),
    `<h2>Busiest keys</h2><ul class="hot">${hotKeys
      .map(
        ([key, share]) =>
          `<li><button data-find="${escapeHtml(key)}" data-key="hot${escapeHtml(key)}"><span>${escapeHtml(key)}</span><b>${Math.round(100 * share)}%</b></button></li>`,
      )
      .join('')}</ul>`,
  );
  const owner = view.searchedKey && ownerOf(state.slotMap, keySlot(view.searchedKey));
  setText(
    $('found'),
    !view.searchedKey
      ? 'Its slot is marked on the ring.'
      : `Slot ${formatNumber(keySlot(view.searchedKey))}, on node ${owner ?? '–'}.`,
  );
}
