// The panels around the ring: the headline, the toolbar, the incident log and the lists.

import { $, set, setText } from './dom.js';
import { headline } from './headline.js';
import { isSilent, serves, slotsOf } from './nodes.js';
import { fill, rim } from './shapes.js';
import { SLOTS, ownerOf, rangesOf, slotOf } from './slots.js';
import { FAULTS, clock, endOf, escape, num, planOf, sec, titleOf, undo } from './words.js';

const TOOLS = [
  ['kill', 'Kill', 'K'],
  ['pause', 'Freeze', 'P'],
  ['isolate', 'Cut off', 'C'],
  ['slow', 'Slow down', 'S'],
];

export function paintHeadline(s, problem) {
  const now = headline(s, problem);
  setText($('headline'), now.text);
  const button = now.heal ? `<button data-act="heal" data-n="${now.heal.n}" data-key="advice">${undo(now.heal.fault, `node ${now.heal.n}`)}</button>` : '';
  set($('advice'), `<span>${now.advice}</span>${button}`);
}

export function paintTools(s, view) {
  const x = s.all.get(view.pick) ?? s.all.values().next().value;
  if (!x) return;
  if (view.aim) {
    set(
      $('tools'),
      `<span class="who"><b>Where should the slots of node ${view.aim} go?</b><span class="soft small">Choose another primary.</span></span><button data-act="cancel" data-key="cancel">Cancel<kbd>Esc</kbd></button>`,
    );
    return;
  }
  const slots = slotsOf(s, x.n);
  const about = x.of ? (isSilent(x) ? `replaced by node ${x.of}` : `replica of node ${x.of}`) : slots ? `${num(slots)} slots` : 'no slots';
  const button = (verb, text, key) => `<button data-act="${verb}" data-key="${verb}">${text}<kbd>${key}</kbd></button>`;
  const wipe = s.plan ? button('wipe', 'Wipe its disk', 'W') : '';
  const verbs = x.fault
    ? x.fault === 'wipe' ? '' : `<button class="go" data-act="heal" data-key="heal">${undo(x.fault, 'it')}<kbd>R</kbd></button>${wipe}`
    : wipe + TOOLS.map(tool => button(...tool)).join('') +
      (x.of ? button('failover', 'Take over', 'T') : '') +
      (slots && s.all.size > 1 ? button('move', 'Move slots', 'M') : '');
  set(
    $('tools'),
    `<span class="who"><b>Node ${x.n}${x.zone ? ` <span class="soft small">in ${escape(x.zone)}</span>` : ''}</b><span class="soft small">${about} · ${escape(x.addr.replace('127.0.0.1:', 'port '))}</span></span>${verbs}${view.isLive ? button('add', 'Add a node', 'A') : ''}`,
  );
}

// --- the incident log: newest incident first, with its events in chronological order -------------

const articles = new Map();

export function paintStory(s, view) {
  const story = $('story');
  $('quiet').hidden = s.tales.length > 0;
  const keys = new Set();
  for (const tale of s.tales) {
    const key = `${tale.t}`;
    keys.add(key);
    let article = articles.get(key);
    if (!article) {
      article = document.createElement('details');
      article.className = 'tale';
      article.innerHTML = '<summary><h2></h2><time></time></summary><ol></ol>';
      // Only the newest incident is expanded.
      for (const other of articles.values()) other.open = false;
      article.open = true;
      // Collapse the connection instructions to make room for the incident log.
      $('connecting').open = false;
      articles.set(key, article);
      story.prepend(article);
      story.scrollTop = 0;
    }
    // Skip unchanged incidents. Only the latest changes, unless the user rewinds.
    if (article.dataset.changed === `${tale.changed}`) continue;
    article.dataset.changed = tale.changed;
    const [title, time] = article.firstChild.children;
    setText(title, titleOf(tale));
    setText(time, clock(tale.t).slice(0, -3));
    paintLines(article.lastChild, tale, view);
  }
  for (const [key, article] of articles) {
    if (keys.has(key)) continue;
    article.remove();
    articles.delete(key);
  }
}

// Scroll the incident log just enough to reveal a new line, without scrolling the page.
function reveal(item) {
  const story = $('story');
  const hidden = item.getBoundingClientRect().bottom + 20 - story.getBoundingClientRect().bottom;
  if (hidden > 0 && getComputedStyle(story).overflowY === 'auto') story.scrollTop += hidden;
}

// Update lines in place instead of recreating them, so that screen readers announce each only once.
function paintLines(list, tale, view) {
  while (list.children.length > tale.lines.length) list.lastChild.remove();
  tale.lines.forEach((line, i) => {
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
    item.className = line.end ? 'end' : '';
    setText(item.firstChild, line.t === tale.t ? '0 s' : `+${sec(line.t - tale.t).slice(0, -2)}`);
    const text = line.end ? endOf(tale) : line.text;
    const ask = line.ask ? `<details><summary>${line.ask}</summary><p>${line.why}</p></details>` : '';
    const again = line.end ? `<button data-do="again" data-t="${tale.t}" data-key="again${tale.t}" class="line">Watch again in slow motion</button>` : '';
    set(item.lastChild, `<span>${text}</span>${ask}${again}`);
    if (isNew && tale === view.tale) reveal(item);
  });
}

// ---- lists ------------------------------------------------------------------------------------------

function dot(x) {
  const look = isSilent(x)
    ? 'fill="none" stroke="var(--signal)" stroke-width="2" stroke-dasharray="3 2.5"'
    : `fill="${fill(x.shard)}" stroke="${rim(x.shard)}" stroke-width="1.5"`;
  const hole = x.of && !isSilent(x) ? `<circle r="6.5" fill="var(--paper)"/>` : '';
  return `<svg class="dot" width="22" height="22" viewBox="-11 -11 22 22" aria-hidden="true"><circle r="9.5" ${look}/>${hole}<text class="${x.of || isSilent(x) ? '' : 'on'}" y="3.8">${x.n}</text></svg>`;
}

function stateOf(s, x) {
  if (x.fault) return `<span class="signal">${FAULTS[x.fault].state}</span>`;
  if (x.failed) return '<span class="signal">failed</span>';
  if (x.of && s.behind[x.n]) return `<span class="soft small">${(s.behind[x.n] / 1e6).toFixed(1)} MB behind</span>`;
  if (x.of) return `<span class="soft small">${x.copying ? 'syncing' : 'in sync'}</span>`;
  const slots = slotsOf(s, x.n);
  return `<span class="soft small">${serves(x) ? `${num(slots)} slots` : 'starting'}</span>`;
}

// Paint the shard and replica counts of a self-managing cluster, and its current plan.
export function paintPlan({ plan }) {
  $('plan').hidden = !plan;
  for (const element of document.querySelectorAll('.planned')) element.hidden = !plan;
  if (!plan) return;
  const stepper = (name, least, words) => {
    const button = (by, sign, label) =>
      `<button class="line" data-shape="${name}" data-by="${by}" data-key="${name}${by}" aria-label="One ${name.slice(0, -1)} ${label}" ${plan[name] + by < least ? 'disabled' : ''}>${sign}</button>`;
    return `<div><span><b>${num(plan[name])}</b> ${name.slice(0, plan[name] === 1 ? -1 : undefined)}${words}</span>${button(-1, '−', 'fewer')}${button(1, '+', 'more')}</div>`;
  };
  set($('shape'), plan.shards === null ? '' : stepper('shards', 1, '') + stepper('replicas', 0, ' per shard'));
  // After a manual change, automatic management is suspended until the shape is set again.
  const resume = plan.reason.includes('set the shape') ? '<button class="line" data-shape="shards" data-by="0" data-key="resume">Resume automatic management</button>' : '';
  const warnings = plan.warnings.map(text => `<p class="signal">Warning: ${escape(text)}.</p>`).join('');
  set($('planned'), `<p class="${plan.state === 'blocked' ? 'signal' : 'soft'}">${planOf(plan)}</p>${resume}${warnings}`);
}

export function paintList(s, view) {
  const place = x => rangesOf(s.map, x.n)[0]?.a ?? SLOTS;
  const all = [...s.all.values()];
  const owners = all.filter(x => !x.of || !s.all.has(x.of)).sort((a, b) => place(a) - place(b));
  const rows = owners.flatMap(x => [x, ...all.filter(copy => copy.of === x.n)]);
  const down = rows.filter(isSilent).length;
  const port = x => escape(x.addr.replace('127.0.0.1', ''));
  const name = x => (x.of ? (isSilent(x) ? 'was replaced' : `replica of ${x.of}`) : port(x));
  set($('count'), `${all.length} nodes${down ? `, <span class="signal">${down} down</span>` : ''}`);
  set(
    $('nodes'),
    `${rows
      .map(
        x =>
          `<li><button class="${x.of ? 'copy' : ''}" data-pick="${x.n}" data-key="row${x.n}" aria-pressed="${view.pick === x.n}">${dot(x)}<span>${name(x)}${x.zone ? ` <span class="soft small">${escape(x.zone)}</span>` : ''}</span>${stateOf(s, x)}</button></li>`,
      )
      .join('')}`,
  );
  const hot = s.load.at(-1)?.hot ?? [];
  $('hot').hidden = !hot.length;
  set(
    $('hot'),
    `<h2>Busiest keys</h2><ul class="hot">${hot
      .map(([key, part]) => `<li><button data-find="${escape(key)}" data-key="hot${escape(key)}"><span>${escape(key)}</span><b>${Math.round(100 * part)}%</b></button></li>`)
      .join('')}</ul>`,
  );
  const owner = view.key && ownerOf(s.map, slotOf(view.key));
  setText($('found'), !view.key ? 'Its slot is marked on the ring.' : `Slot ${num(slotOf(view.key))}, on node ${owner ?? '–'}.`);
}
