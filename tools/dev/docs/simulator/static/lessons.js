// The lessons. Each asks a question and has two buttons. The user guesses first, then presses a
// button, and `lessons.py` measures the result.

import { $, setHtml } from './dom.js';
import { DotChart } from './dot-chart.js';
import { drawShard, prepareAnimation } from './lost-writes.js';
import { formatNumber } from './messages.js';
import { tag } from './svg.js';

const KILL_NODE_1 = [[500, 'kill', 1, {}]];
const clusterOptions = (actions, params) => ({ seed: 7, size: 6, replicas: 1, actions, ...params });
const formatPercent = n => `${Math.round(n)}%`;
const formatSeconds = n => `${n.toFixed(2)}\u00a0s`;

// Lessons about a cluster are shown on the ring. The others use a dot chart: `dotCount` is the
// number of dots, which either stop at `outcomes[0]` or fall through to `outcomes[1]`, and
// `badFraction` returns the fraction that falls through. The result refers to those dots, unless
// `counts` is 'stopped'. One lesson draws the writes of a shard instead.
const LESSONS = [
  {
    name: 'slots',
    title: 'Hashing or slots',
    question: 'A fourth primary joins. How many keys must move?',
    unit: 'of all keys move',
    format: formatPercent,
    chart: {
      dotCount: 400,
      outcomes: ['stay where they are', 'must move'],
      badFraction: n => n / 100,
    },
    buttons: [
      [
        'With hash % N',
        'The remainder changes for three out of four keys. ' +
          'Each of them becomes a cache miss and a database read.',
      ],
      [
        'With slots',
        'Only the keys that the new node takes over must move. ' +
          'The fourth node gets a quarter, so a quarter move.',
      ],
    ],
  },
  {
    name: 'moved',
    title: 'MOVED',
    question: 'A client thinks that one node has all keys. What does that cost?',
    unit: 'of 1,000 requests are sent twice',
    singularUnit: 'of 1,000 requests is sent twice',
    format: formatNumber,
    chart: {
      dotCount: 500,
      outcomes: ['right first time', 'sent twice'],
      badFraction: n => n / 1000,
    },
    buttons: [
      [
        'Ignore the slot map',
        'Two out of three keys live on another node, so the client is redirected with MOVED ' +
          'again and again.',
      ],
      [
        'Refresh the slot map',
        'The first MOVED reply shows that the map is outdated. ' +
          'After that, the client knows where everything is.',
      ],
    ],
  },
  {
    name: 'replicas',
    title: 'Replicas lag behind',
    question: 'SET returned OK, then the primary died. Is the value safe?',
    unit: 'acknowledged writes are lost',
    format: formatNumber,
    buttons: [
      [
        'Trust the OK',
        'The primary replies first and replicates afterward. ' +
          'Here, a client wrote 40 times a second, and the replica was a moment behind.',
        clusterOptions(KILL_NODE_1),
      ],
      [
        'Only trust WAIT 1',
        'WAIT 1 returns once a replica has the write, so the writes that it confirmed survive. ' +
          'It costs an extra round trip.',
        clusterOptions(KILL_NODE_1),
      ],
    ],
  },
  {
    name: 'failover',
    title: 'Crash or silence',
    question:
      'A primary fails, and the node timeout is 5 seconds. How long are its keys unavailable?',
    unit: 'until all keys are available again',
    format: formatSeconds,
    buttons: [
      [
        'It freezes',
        'Its machine still answers, so the node may just be slow, and the others wait for the ' +
          'whole timeout. If the machine were dead or cut off, they would replace the node ' +
          'within two seconds.',
        clusterOptions([[500, 'pause', 1, {}]], { timeout: 5000 }),
      ],
      [
        'It crashes',
        'Its machine closes its connections and refuses new ones. The process is gone, so ' +
          'there is no need to wait for the timeout. The election is the same.',
        clusterOptions(KILL_NODE_1, { timeout: 5000 }),
      ],
    ],
  },
  {
    name: 'split',
    title: 'Split brain',
    question: 'A node is cut off but still running. What happens to the writes that it accepts?',
    unit: 'acknowledged writes are lost',
    format: formatNumber,
    buttons: [
      [
        'Keep writing to it',
        'The node takes a while to notice that it is isolated. ' +
          'In the meantime, the majority replaces it, and only one version of the data survives.',
        clusterOptions([
          [500, 'isolate', 2, {}],
          [4500, 'heal', 2, {}],
        ]),
      ],
      [
        'Only trust WAIT 1',
        'Its replica is on the other side of the partition, so WAIT never confirms these ' +
          'writes. The client knows that they are not safe.',
        clusterOptions([
          [500, 'isolate', 2, {}],
          [4500, 'heal', 2, {}],
        ]),
      ],
    ],
  },
  {
    name: 'durable',
    title: 'Was anything lost?',
    question: 'You kill a primary that has just lost contact with its replicas. Was anything lost?',
    unit: 'acknowledged writes are lost',
    singularUnit: 'acknowledged write is lost',
    format: formatNumber,
    chart: { draw: drawShard },
    buttons: [
      [
        'A non-durable shard',
        'The primary replies OK first and replicates later. ' +
          'It acknowledged writes that never reached a replica, and they were lost when it died.',
      ],
      [
        'A durable shard',
        'The primary only replies OK once two of three nodes have the write. Without its ' +
          'replicas it did not reply, so the client knows which writes to check. ' +
          'Enable this with cluster-durable.',
      ],
    ],
  },
  {
    name: 'eviction',
    title: 'Eviction policies',
    question: 'The cache is full, and a report reads every key once. Do the popular keys stay?',
    unit: 'of their reads are still answered from the cache',
    format: formatPercent,
    chart: {
      dotCount: 400,
      outcomes: ['in the cache', 'read from the database'],
      counts: 'stopped',
      badFraction: n => 1 - n / 100,
    },
    buttons: [
      ['allkeys-lru', 'The keys read most recently stay, so the report pushes popular keys out.'],
      ['allkeys-lfu', 'The keys read most often stay. The report read each of its keys only once.'],
    ],
  },
  {
    name: 'expiry',
    title: 'Expiry',
    question: '1,000 keys were written at the same time. When do they expire?',
    unit: 'database reads in the worst second',
    format: formatNumber,
    chart: {
      dotCount: 500,
      outcomes: ['expire in other seconds', 'database reads in one second'],
      badFraction: n => n / 1000,
    },
    buttons: [
      [
        'All with EX 60',
        'They all expire together, which causes 1,000 cache misses in one second.',
      ],
      ['EX 60 plus jitter', 'Adding a random 0 to 30 seconds spreads them out.'],
    ],
  },
  {
    name: 'hot',
    title: 'A hot key',
    question: 'One key gets 40% of all reads. Does another node help?',
    unit: 'of all reads go to the busiest node',
    format: formatPercent,
    chart: {
      dotCount: 400,
      outcomes: ['all other nodes', 'the busiest node'],
      badFraction: n => n / 100,
    },
    buttons: [
      ['Add a node', 'Hardly. A key lives in one slot, and a slot lives on one node.'],
      [
        'Cache it in the client',
        'With client-side caching, each client reads it once. ' +
          'The node notifies the clients when the value changes.',
      ],
    ],
  },
  {
    name: 'stampede',
    title: 'Stampede',
    question: 'A popular key expires. How many clients recompute it?',
    unit: 'clients read the database concurrently',
    singularUnit: 'client reads the database',
    format: formatNumber,
    chart: {
      dotCount: 432,
      outcomes: ['wait for the cache', 'read the database'],
      badFraction: (n, baseline) => n / baseline,
    },
    buttons: [
      [
        'Every client that misses',
        'Each client gets a cache miss and queries the database on its own. ' +
          'The query takes 200 ms, and 2,000 requests arrive every second.',
      ],
      ['SET lock NX EX 5', 'One client computes the value. The others wait or use the old one.'],
    ],
  },
  {
    name: 'order',
    title: 'Write order',
    question:
      'Two people change a price at the same time. ' +
      'Which do you update first, the cache or the database?',
    unit: 'of 10,000 reads get a wrong price',
    format: formatNumber,
    chart: {
      dotCount: 500,
      outcomes: ['get the right price', 'get a wrong price'],
      badFraction: n => n / 10000,
    },
    buttons: [
      [
        'Cache, then database',
        'Sometimes the two updates interleave, and the cache and the database disagree until ' +
          'the next change.',
      ],
      [
        'Database, then DEL',
        'The cache is only stale for the few milliseconds before the DEL. ' +
          'After that, the next reader fetches the current price.',
      ],
    ],
  },
];

export class Lessons {
  constructor(source, startCluster) {
    this.source = source;
    this.startCluster = startCluster;
    this.lesson = null;
    this.results = [];
    this.pressedButton = null;
    this.chart = new DotChart();
    $('learn').addEventListener('click', () => this.toggle());
    $('lessons').addEventListener('click', event => {
      const { lesson, choice } = event.target.closest('button')?.dataset ?? {};
      if (lesson !== undefined) this.open(lesson === '' ? null : +lesson);
      if (choice !== undefined) this.runMeasurement(+choice);
    });
    this.paint();
  }

  // Open the lesson named in the URL, if any, e.g. #lesson=stampede.
  openFromUrl() {
    const name = new URLSearchParams(location.hash.slice(1)).get('lesson');
    const lesson = LESSONS.findIndex(each => each.name === name);
    if (lesson < 0) return;
    this.toggle();
    this.open(lesson);
  }

  toggle() {
    const isOpen = document.body.classList.toggle('learning');
    $('lessons').hidden = !isOpen;
    $('learn').setAttribute('aria-expanded', isOpen);
    $('learn').textContent = isOpen ? 'Close lessons' : 'Lessons';
    this.updateStage();
  }

  // Show either the cluster or the current lesson's chart on the stage.
  updateStage() {
    const lesson = LESSONS[this.lesson];
    const hasChart = Boolean(lesson?.chart) && !$('lessons').hidden;
    document.body.classList.toggle('has-chart', hasChart);
    if (hasChart) {
      this.chart.open(
        lesson.buttons.map(([text]) => text),
        lesson.chart,
      );
    }
  }

  open(lesson) {
    Object.assign(this, { lesson, results: [], pressedButton: null });
    this.paint();
    this.updateStage();
    // Reset the ring so that it doesn't keep playing the previous lesson's scenario.
    if (lesson !== null) this.startCluster(clusterOptions([]));
  }

  async runMeasurement(button) {
    const lesson = LESSONS[this.lesson];
    this.pressedButton = button;
    this.results[button] = undefined;
    this.paint();
    const { number, scenario } = await this.source.measure(lesson.name, button);
    if (LESSONS[this.lesson] !== lesson) return;
    this.results[button] = lesson.format(number);
    this.isSingular = number === 1;
    this.paint();
    if (scenario) {
      const animation = prepareAnimation(scenario);
      this.chart.animate(button, { scenario: animation, durationMs: animation.durationMs });
    } else if (lesson.chart) {
      this.animateDots(lesson.chart, button, number);
    }
    const options = lesson.buttons[button][2];
    if (options) this.startCluster(structuredClone(options));
  }

  animateDots(chart, button, number) {
    // If the result is a count, the first button's result sets the number of dots.
    if (button === 0) this.baseline = number;
    const total = chart.badFraction.length > 1 ? this.baseline : chart.dotCount;
    const count = Math.max(1, Math.round(total * chart.badFraction(number, this.baseline)));
    this.chart.animate(button, { total, badCount: count, result: this.results[button] });
  }

  paint() {
    setHtml($('lessons'), this.lesson === null ? renderLessonList() : this.renderQuestion());
  }

  renderChoice(label, i) {
    const attributes = {
      class: 'choice',
      'data-choice': i,
      'data-key': `choice${i}`,
      'aria-pressed': this.pressedButton === i,
      disabled: i > 0 && this.results[0] === undefined ? '' : undefined,
    };
    return tag('button', attributes, `<span>${label}</span><span>${this.results[i] ?? ''}</span>`);
  }

  renderNextButton() {
    const index = this.lesson + 1;
    if (index === LESSONS.length) return '';
    const attributes = { class: 'go', 'data-lesson': index, 'data-key': 'next' };
    return tag('button', attributes, `Next: ${LESSONS[index].title}`);
  }

  // Return the texts that describe the result of the pressed button.
  describeResult(lesson) {
    const { unit, singularUnit = unit } = lesson;
    if (this.pressedButton === null) {
      return { number: '?', unit, explanation: 'Guess first, then press a button.' };
    }
    const number = this.results[this.pressedButton];
    if (number === undefined) return { number: '…', unit, explanation: 'Measuring.' };
    const [, explanation] = lesson.buttons[this.pressedButton];
    return { number, unit: this.isSingular ? singularUnit : unit, explanation };
  }

  renderQuestion() {
    const lesson = LESSONS[this.lesson];
    const choices = lesson.buttons.map(([label], i) => this.renderChoice(label, i));
    const { number, unit, explanation } = this.describeResult(lesson);
    const isFinished = this.pressedButton === 1 && this.results[1] !== undefined;
    return `<button data-lesson="" data-key="all">← All lessons</button>
      <p class="soft small">${this.lesson + 1} of ${LESSONS.length} · ${lesson.title}</p>
      <p class="question">${lesson.question}</p>
      ${choices.join('')}
      <p class="number">${number}</p>
      <p class="soft">${unit}</p>
      <p aria-live="polite">${explanation}</p>
      ${isFinished ? this.renderNextButton() : ''}`;
  }
}

function renderLessonLink({ title, question }, i) {
  const number = `<span class="soft">${i + 1}</span>`;
  const summary = `<span><b>${title}</b><span class="soft small">${question}</span></span>`;
  const button = tag('button', { 'data-lesson': i, 'data-key': `lesson${i}` }, number + summary);
  return `<li>${button}</li>`;
}

function renderLessonList() {
  return (
    `<h2>${LESSONS.length} lessons</h2>` +
    '<p class="soft small">One question, two buttons, one number.</p>' +
    `<ol class="lessons">${LESSONS.map(renderLessonLink).join('')}</ol>`
  );
}
