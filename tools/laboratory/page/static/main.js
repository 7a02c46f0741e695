// The page's entry point: view state, playback and input handling.

import { $, calm, set, setText, sizeOf } from './dom.js';
import { Film } from './film.js';
import { History } from './history.js';
import { slotsOf } from './nodes.js';
import { paintHeadline, paintList, paintPlan, paintStory, paintTools } from './panels.js';
import { focusNode, nodesAround, paintMoving, paintRing } from './ring.js';
import { Source } from './source.js';
import { frameOf, paintNumbers, paintTime } from './timeline.js';
import { clock } from './words.js';

const CATCH_UP = 4;
// How long a single step is played.
const STEP_MS = 1700;
// The repaint interval for text while there are no new events.
const CALM_MS = 100;
const KEYS = { k: 'kill', p: 'pause', c: 'isolate', s: 'slow', t: 'failover', m: 'move', r: 'heal', a: 'add', w: 'wipe', escape: 'cancel' };

// The event source's current error or status message, if any.
let problem = '';
const source = new Source(text => {
  problem = text;
  requestAnimationFrame(paint);
});
const run = new History();
const film = new Film();
const view = { t: 0, from: 0, head: 0, playing: true, until: Infinity, speed: 'auto', pick: 1, aim: null, key: '', keys: true, follows: true, isLive: source.isLive };
// Return the screen time since `t`. With reduced motion, animations finish immediately.
view.since = t => (calm.matches ? Infinity : film.at(view.t) - film.at(t));

// --- playback, which slows down automatically while the nodes reach a decision -------------------

function show(t) {
  film.follow(source.log);
  view.t = t;
  view.head = Math.max(view.head, t);
  const hasNews = run.show(source.log, t);
  view.from = run.from;
  view.tale = run.state.tales.at(-1);
  return hasNews;
}

// Return the cluster time to display after `passed` milliseconds of screen time.
function after(passed) {
  film.follow(source.log);
  if (view.speed !== 'auto') return view.t + passed * view.speed;
  const isBehind = source.isLive && view.follows && present() - view.t > 100 && film.slowness(view.t) === 1;
  return film.timeAt(film.at(view.t) + passed * (isBehind ? CATCH_UP : 1));
}

const present = () => source.now() - source.delay;

// ---- painting -----------------------------------------------------------------------------------------

function paint() {
  const s = run.state;
  if (!s.all.has(view.pick) && s.all.size) view.pick = s.all.keys().next().value;
  // If there is no cluster yet, the headline shows the message instead.
  $('offline').hidden = !problem || !s.all.size;
  setText($('offline'), problem);
  paintTools(s, view);
  paintPlan(s);
  paintRing(s, view);
  paintWords(s);
  // During playback, the animation loop paints the moving parts.
  if (!view.playing) paintMoving(s, view);
  setText($('go'), view.playing ? '❚❚' : '▶');
  $('go').setAttribute('aria-label', view.playing ? 'Pause' : 'Play');
  const port = +[...s.all.values()][0]?.addr.split(':').at(-1);
  if (port && source.isLive) {
    set($('connect'), `RedisCluster("127.0.0.1", ${port})<br>redis-cli -c -p ${port}`);
    setText($('source'), `Live on this machine, port ${port}`);
  }
}

function paintWords(s) {
  paintHeadline(s, problem);
  paintStory(s, view);
  paintList(s, view);
  paintNumbers(s);
  paintTime(source.log, view, film);
}

function say(text) {
  $('toast').hidden = !text;
  setText($('toast'), text ?? '');
  clearTimeout(say.timer);
  if (text) say.timer = setTimeout(() => say(), 6000);
}

// --- mouse, touch and keyboard input -------------------------------------------------------------

async function act(verb, n, more = {}) {
  if (source.isLive) goToPresent();
  else {
    // An action in the past changes the run from there on.
    view.playing = true;
    view.until = Infinity;
    view.waits = true;
    view.head = view.t;
    run.change(view.t);
  }
  say(await source.act(verb, n, more, view.t));
  view.waits = false;
}

function goToPresent() {
  view.playing = true;
  view.until = Infinity;
  view.follows = true;
  if (source.now() - view.t > 2000) show(present());
}

function pick(n) {
  const s = run.state;
  if (view.aim && n !== view.aim && !s.all.get(n)?.of) {
    const count = Math.min(1000, Math.ceil(slotsOf(s, view.aim) / 2));
    const from = view.aim;
    view.aim = null;
    act('move', from, { from, to: n, count });
  } else {
    view.aim = null;
    view.pick = n;
  }
  paint();
}

function command(verb, n = view.pick) {
  const s = run.state;
  const x = s.all.get(n);
  if (!x) return;
  view.pick = n;
  if (verb === 'cancel') view.aim = null;
  else if (verb === 'move') view.aim = slotsOf(s, n) ? n : null;
  else if (verb === 'add') view.isLive && act('add', n, {});
  else if (verb === 'wipe') s.plan && act(verb, n);
  else if ((verb === 'heal') === Boolean(x.fault)) act(verb, n);
  paint();
}

function reshape(name, by) {
  // Use the latest plan, because the displayed state may be in the past.
  const { shards, replicas } = source.log.findLast(event => event.what === 'plan') ?? run.state.plan;
  const shape = { shards, replicas };
  act('shape', null, { ...shape, [name]: shape[name] + by });
}

function toggle() {
  view.playing = !view.playing;
  view.until = Infinity;
  if (!view.playing) view.follows = false;
  paint();
}

// Play the next or previous event, then pause.
function step(direction) {
  const isEvent = event => event.what !== 'load';
  const seen = source.log.slice(0, run.seen).filter(isEvent);
  const event = direction > 0 ? source.log.slice(run.seen).find(isEvent) : seen.findLast(other => other.t < seen.at(-1).t);
  if (!event) return;
  const next = source.log.find(other => isEvent(other) && other.t > event.t);
  show(event.t);
  view.follows = false;
  view.playing = !calm.matches;
  const end = film.timeAt(film.at(event.t) + STEP_MS);
  // Stop just short of the following event.
  view.until = next ? Math.min(end, event.t + 0.999 * (next.t - event.t)) : end;
  paint();
}

function again(t) {
  view.speed = $('speed').value = 'auto';
  view.follows = view.playing = true;
  view.until = Infinity;
  show(Math.max(view.from, t - 400));
  paint();
}

function changeTheme() {
  const root = document.documentElement;
  const dark = matchMedia('(prefers-color-scheme: dark)').matches;
  root.dataset.theme = (root.dataset.theme ?? (dark ? 'dark' : 'light')) === 'dark' ? 'light' : 'dark';
}

async function copyLink() {
  const link = source.link();
  history.replaceState(null, '', link);
  try {
    await navigator.clipboard.writeText(link);
    say('Link copied. Anyone who opens it will see exactly this run.');
  } catch {
    say('The link is now in the address bar. Anyone who opens it will see exactly this run.');
  }
}

// Start a new cluster and reset playback.
async function restart(wanted) {
  if (!(await source.begin(wanted))) return;
  run.begin();
  Object.assign(view, { t: 0, from: 0, head: 0, playing: true, until: Infinity, pick: 1, aim: null });
}

const BUTTONS = {
  go: toggle,
  next: () => step(1),
  back: () => step(-1),
  now: () => {
    goToPresent();
    show(present());
    paint();
  },
  send: () => act('requests', null, { on: !run.state.sending }),
  theme: changeTheme,
  share: copyLink,
  fresh: () => $('setup').showModal(),
  help: () => $('keys').showModal(),
};

document.addEventListener('click', event => {
  const element = event.target.closest('button, .node');
  if (!element) return;
  const { act: verb, n, pick: picked, do: doing, t, find, shape, by } = element.dataset;
  if (find !== undefined) {
    $('find').value = view.key = find;
    paint();
  } else if (shape) reshape(shape, +by);
  else if (verb) command(verb, n ? +n : undefined);
  else if (n || picked) pick(+(n ?? picked));
  else if (doing === 'again') again(+t);
  else BUTTONS[element.id]?.();
});
document.addEventListener('dblclick', event => {
  const n = +event.target.closest('.node')?.dataset.n;
  if (n) command(run.state.all.get(n).fault ? 'heal' : 'kill', n);
});

function moveFocus(element, step) {
  const order = nodesAround();
  const to = order.at((order.indexOf(+element.dataset.n) + step) % order.length);
  if (!view.aim) pick(to);
  focusNode(to);
}

document.addEventListener('keydown', event => {
  const element = document.activeElement;
  if (event.ctrlKey || event.metaKey || event.altKey || document.querySelector('dialog[open]') || element.matches('#find, select')) return;
  const key = event.key.toLowerCase();
  const isNode = element.matches('.node');
  if (isNode && (key === 'enter' || key === ' ')) pick(+element.dataset.n);
  else if (isNode && key.startsWith('arrow')) moveFocus(element, ['arrowright', 'arrowdown'].includes(key) ? 1 : -1);
  else if (!view.keys && key !== 'escape') return;
  else if (KEYS[key]) command(KEYS[key]);
  else if (key === ' ' && !element.matches('button, summary, input')) toggle();
  else if (key === '.' || key === ',') step(key === '.' ? 1 : -1);
  else if (key === '?') $('keys').showModal();
  else if (key === '/') $('find').focus();
  else return;
  event.preventDefault();
});
$('find').addEventListener('input', event => {
  view.key = event.target.value;
  paint();
});
$('find').addEventListener('keydown', event => event.key === 'Escape' && event.target.blur());
$('seek').addEventListener('input', event => {
  const { begin } = frameOf(view, film, sizeOf($('chart')).w);
  view.playing = view.follows = false;
  show(Math.max(view.from, Math.min(film.timeAt(Math.max(begin, +event.target.value)), view.head)));
  paint();
});
$('speed').addEventListener('change', event => {
  view.speed = event.target.value;
});
$('single').addEventListener('change', event => {
  view.keys = event.target.checked;
});
if (!source.isLive) {
  source.addTo(restart);
  for (const element of document.querySelectorAll('.simulated')) element.hidden = false;
  for (const element of document.querySelectorAll('.live')) element.hidden = true;
  const form = $('setup').querySelector('form').elements;
  form.size.addEventListener('input', () => setText($('many'), form.size.value));
  $('setup').addEventListener('close', () => {
    if ($('setup').returnValue !== 'start') return;
    const size = +form.size.value;
    const replicas = Math.min(+form.replicas.value, Math.floor(size / 3) - 1);
    restart({ seed: +form.seed.value || 0, size, replicas, actions: [] });
  });
}
new ResizeObserver(() => {
  $('ring').classList.add('still');
  paint();
  setTimeout(() => $('ring').classList.remove('still'), 60);
}).observe($('ring'));

// --- the animation loop --------------------------------------------------------------------------

let last = performance.now();
let painted = 0;
function tick(now) {
  const passed = Math.max(0, Math.min(100, now - last));
  last = now;
  if (!run.state.all.size && source.log.length) {
    show(source.isLive ? Math.max(0, present()) : 0);
    paint();
  }
  const isGoing = view.playing && !view.waits && source.log.length;
  if (isGoing) {
    const hasNews = show(Math.min(Math.max(present(), view.t), after(passed), view.until));
    if (view.t >= view.until) toggle();
    if (hasNews) paint();
    else if (now - painted > CALM_MS) paintWords(run.state);
    if (hasNews || now - painted > CALM_MS) painted = now;
    paintMoving(run.state, view);
  }
  source.show(view.t);
  paintClock();
  requestAnimationFrame(tick);
}

function paintClock() {
  const behind = source.isLive ? present() - view.t : 0;
  const slowness = view.speed === 'auto' ? film.slowness(view.t) : 1 / view.speed;
  $('now').hidden = behind < 1500;
  setText($('clock'), clock(view.t));
  setText($('behind'), behind > 1500 ? `${(behind / 1000).toFixed(0)} s ago` : '');
  setText($('pace'), slowness > 1 ? `shown ${Number(slowness.toPrecision(1))} times slower` : '');
}
requestAnimationFrame(tick);
paint();
