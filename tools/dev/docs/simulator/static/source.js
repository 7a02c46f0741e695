// The event source for a simulated cluster. A web worker runs the simulator slightly ahead of
// playback.

import { Lessons } from './lessons.js';

// Playback needs this lookahead to slow down before an important event.
const AHEAD_MS = 1600;
const STEP_MS = 400;
const VERBS = new Set(['kill', 'pause', 'cut', 'slow', 'heal', 'failover', 'move']);

export class Source {
  isLive = false;
  delay = 0;

  constructor(onChange) {
    this.onChange = onChange;
    this.worker = new Worker(new URL('./worker.js', import.meta.url), { type: 'module' });
    this.worker.onmessage = ({ data }) => this.receive(data);
    this.worker.onerror = event => onChange(`The simulator cannot start: ${event.message ?? 'a file is missing'}.`);
    this.waiting = new Map();
    this.count = 0;
    this.log = [];
    this.horizon = 0;
  }

  // Play a recording until the simulator is ready. `restart` is a callback that starts a different
  // cluster on the page.
  async open(restart) {
    const address = new URL('./opening.json', import.meta.url);
    const { scenes, bytes } = await (await fetch(address)).json();
    const name = new URLSearchParams(location.hash.slice(1)).get('scene');
    const isScene = Object.hasOwn(scenes, name);
    const { wanted: usual, events } = scenes[isScene ? name : 'failover'];
    const wanted = isScene ? usual : (readLink() ?? usual);
    this.bytes = bytes;
    this.wanted = wanted;
    const isSame = ['seed', 'size', 'replicas'].every(name => wanted[name] === usual[name]);
    // Two runs of the same cluster are identical up to the first action.
    const ends = JSON.stringify(wanted.actions) === JSON.stringify(usual.actions) ? [] : [...wanted.actions, ...usual.actions].map(([t]) => t);
    this.horizon = isSame ? Math.min(...ends, events.at(-1).t) : events.at(-1).t;
    this.log = events.filter(event => event.t < this.horizon);
    if (isSame) await this.begin(wanted, this.horizon);
    else await restart(wanted);
  }

  // Start a new cluster and return whether that succeeded. The current cluster stays visible in the
  // meantime.
  async begin(wanted, until = 0) {
    const { failure } = await this.ask('begin', { wanted, until });
    if (!failure) this.wanted = wanted;
    return !failure;
  }

  ask(order, more) {
    this.count += 1;
    this.worker.postMessage({ id: this.count, order, ...more });
    this.isBusy = true;
    return new Promise(resolve => this.waiting.set(this.count, resolve));
  }

  receive(data) {
    if (data.loaded) {
      const percent = Math.min(100, 10 * Math.floor((10 * data.loaded) / this.bytes));
      this.onChange(percent < 90 ? `Loading the simulator: ${percent}%` : 'Starting the simulator');
      return;
    }
    this.isBusy = false;
    // The last line of a Python traceback is the error message.
    if (data.failure) this.onChange(`The simulator ${this.isReady ? 'has failed' : 'cannot start'}: ${data.failure.trim().split('\n').at(-1)}`);
    else if (data.events) {
      if (data.isNew) {
        this.log = [];
        this.isReady = true;
        this.onChange('');
      }
      if (data.after !== undefined) this.log.length = this.log.findLastIndex(event => event.seq <= data.after) + 1;
      this.log.push(...data.events);
      this.horizon = data.horizon;
    }
    this.waiting.get(data.id)?.(data);
    this.waiting.delete(data.id);
  }

  now() {
    return this.horizon;
  }

  // Keep the simulator ahead of the displayed time `t`.
  show(t) {
    if (!this.isBusy && this.log.length && this.horizon < t + AHEAD_MS) this.ask('run', { until: Math.round(this.horizon + STEP_MS) });
  }

  async act(verb, n, more, t) {
    const at = Math.ceil(t);
    const { problem } = await this.ask('act', { verb, n, more, t: at });
    if (problem) return problem;
    this.wanted.actions = [...this.wanted.actions.filter(action => action[0] <= at), [at, verb, n, more]];
    return '';
  }

  // Run a lesson's measurement. The result is a number and, for some lessons, the underlying
  // events.
  measure(lesson, button) {
    return this.ask('measure', { lesson, button });
  }

  // Enable the features of the simulated page. `begin` is a callback that starts a new cluster.
  addTo(begin) {
    document.body.classList.toggle('framed', window !== top);
    new Lessons(this, begin).followLink();
    this.open(begin);
  }

  // Return a URL that reproduces this run exactly.
  link() {
    const { seed, size, replicas, actions } = this.wanted;
    const done = actions.map(([t, verb, n, more]) => `${verb}.${n}${more.to ? `.${more.to}.${more.count}` : ''}@${t}`);
    return `${location.origin}${location.pathname}#seed=${seed}&nodes=${size}&replicas=${replicas}${done.length ? `&do=${done.join(',')}` : ''}`;
  }
}

const within = (value, least, most, usual) => (Number.isInteger(+value) && value !== null ? Math.min(most, Math.max(least, +value)) : usual);

// Parse the run encoded in the URL, if any.
function readLink() {
  if (!location.hash) return null;
  const link = new URLSearchParams(location.hash.slice(1));
  const size = within(link.get('nodes'), 3, 40, 6);
  const replicas = within(link.get('replicas'), 0, 2, 1);
  const actions = (link.get('do') ?? '')
    .split(',')
    .map(text => /^([a-z]+)\.(\d{1,2})(?:\.(\d{1,2})\.(\d{1,5}))?@(\d{1,8})$/.exec(text))
    .filter(found => found && VERBS.has(found[1]))
    .map(([, verb, n, to, count, t]) => [+t, verb, +n, to ? { to: +to, count: +count } : {}]);
  return { seed: within(link.get('seed'), 0, 999999, 7), size, replicas: Math.min(replicas, Math.floor(size / 3) - 1), actions };
}
