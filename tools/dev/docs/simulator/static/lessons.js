// The lessons. Each asks a question and has two buttons. The user guesses first, then presses a
// button, and `lessons.py` measures the result.

import { Crowd } from './crowd.js';
import { $, set } from './dom.js';
import { num } from './words.js';
import { drawShard, readStory } from './writes.js';

const kill = [[500, 'kill', 1, {}]];
const cluster = (actions, more) => ({ seed: 7, size: 6, replicas: 1, actions, ...more });
const percent = n => `${Math.round(n)}%`;
const seconds = n => `${n.toFixed(2)}\u00a0s`;

// Lessons about a cluster are shown on the ring. The others use a crowd: `of` is the number of
// dots, which either stop at `places[0]` or fall through to `places[1]`, and `part` returns the
// fraction that falls through. The result refers to those dots, unless `counts` is 'stopped'. One
// lesson draws the writes of a shard instead.
const LESSONS = [
  {
    name: 'slots',
    title: 'Hashing or slots',
    question: 'A fourth primary joins. How many keys must move?',
    unit: 'of all keys move',
    format: percent,
    crowd: { of: 400, places: ['stay where they are', 'must move'], part: n => n / 100 },
    buttons: [
      ['With hash % N', 'The remainder changes for three out of four keys. Each of them becomes a cache miss and a database read.'],
      ['With slots', 'Only the keys that the new node takes over must move. The fourth node gets a quarter, so a quarter move.'],
    ],
  },
  {
    name: 'moved',
    title: 'MOVED',
    question: 'A client thinks that one node has all keys. What does that cost?',
    unit: 'of 1,000 requests are sent twice',
    one: 'of 1,000 requests is sent twice',
    format: num,
    crowd: { of: 500, places: ['right first time', 'sent twice'], part: n => n / 1000 },
    buttons: [
      ['Ignore the slot map', 'Two out of three keys live on another node, so the client is redirected with MOVED again and again.'],
      ['Refresh the slot map', 'The first MOVED reply shows that the map is outdated. After that, the client knows where everything is.'],
    ],
  },
  {
    name: 'replicas',
    title: 'Replicas lag behind',
    question: 'SET returned OK, then the primary died. Is the value safe?',
    unit: 'acknowledged writes are lost',
    format: num,
    buttons: [
      ['Trust the OK', 'The primary replies first and replicates afterward. Here, a client wrote 40 times a second, and the replica was a moment behind.', cluster(kill)],
      ['Only trust WAIT 1', 'WAIT 1 returns once a replica has the write, so the writes that it confirmed survive. It costs an extra round trip.', cluster(kill)],
    ],
  },
  {
    name: 'failover',
    title: 'Crash or silence',
    question: 'A primary fails, and the node timeout is 5 seconds. How long are its keys unavailable?',
    unit: 'until all keys are available again',
    format: seconds,
    buttons: [
      ['It freezes', 'A silent node may just be slow, so the others wait for the whole timeout after their next ping. A shorter timeout would raise false alarms.', cluster([[500, 'pause', 1, {}]], { timeout: 5000 })],
      ['It crashes', 'Its machine closes its connections and refuses new ones. The process is gone, so there is no need to wait for the timeout. The election is the same.', cluster(kill, { timeout: 5000 })],
    ],
  },
  {
    name: 'split',
    title: 'Split brain',
    question: 'A node is cut off but still running. What happens to the writes that it accepts?',
    unit: 'acknowledged writes are lost',
    format: num,
    buttons: [
      ['Keep writing to it', 'The node takes a while to notice that it is isolated. In the meantime, the majority replaces it, and only one version of the data survives.', cluster([[500, 'cut', 2, {}], [4500, 'heal', 2, {}]])],
      ['Only trust WAIT 1', 'Its replica is on the other side of the partition, so WAIT never confirms these writes. The client knows that they are not safe.', cluster([[500, 'cut', 2, {}], [4500, 'heal', 2, {}]])],
    ],
  },
  {
    name: 'durable',
    title: 'Was anything lost?',
    question: 'You kill a primary that has just lost contact with its replicas. Was anything lost?',
    unit: 'acknowledged writes are lost',
    one: 'acknowledged write is lost',
    format: num,
    crowd: { draw: drawShard },
    buttons: [
      ['A non-durable shard', 'The primary replies OK first and replicates later. It acknowledged writes that never reached a replica, and they were lost when it died.'],
      ['A durable shard', 'The primary only replies OK once two of three nodes have the write. Without its replicas it did not reply, so the client knows which writes to check. Enable this with cluster-durable.'],
    ],
  },
  {
    name: 'eviction',
    title: 'Eviction policies',
    question: 'The cache is full, and a report reads every key once. Do the popular keys stay?',
    unit: 'of their reads are still answered from the cache',
    format: percent,
    crowd: { of: 400, places: ['in the cache', 'read from the database'], counts: 'stopped', part: n => 1 - n / 100 },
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
    format: num,
    crowd: { of: 500, places: ['expire in other seconds', 'database reads in one second'], part: n => n / 1000 },
    buttons: [
      ['All with EX 60', 'They all expire together, which causes 1,000 cache misses in one second.'],
      ['EX 60 plus jitter', 'Adding a random 0 to 30 seconds spreads them out.'],
    ],
  },
  {
    name: 'hot',
    title: 'A hot key',
    question: 'One key gets 40% of all reads. Does another node help?',
    unit: 'of all reads go to the busiest node',
    format: percent,
    crowd: { of: 400, places: ['all other nodes', 'the busiest node'], part: n => n / 100 },
    buttons: [
      ['Add a node', 'Hardly. A key lives in one slot, and a slot lives on one node.'],
      ['Cache it in the client', 'With client-side caching, each client reads it once. The node notifies the clients when the value changes.'],
    ],
  },
  {
    name: 'stampede',
    title: 'Stampede',
    question: 'A popular key expires. How many clients recompute it?',
    unit: 'clients read the database concurrently',
    one: 'client reads the database',
    format: num,
    crowd: { of: 432, places: ['wait for the cache', 'read the database'], part: (n, all) => n / all },
    buttons: [
      ['Every client that misses', 'Each client gets a cache miss and queries the database on its own. The query takes 200 ms, and 2,000 requests arrive every second.'],
      ['SET lock NX EX 5', 'One client computes the value. The others wait or use the old one.'],
    ],
  },
  {
    name: 'order',
    title: 'Write order',
    question: 'Two people change a price at the same time. Which do you update first, the cache or the database?',
    unit: 'of 10,000 reads get a wrong price',
    format: num,
    crowd: { of: 500, places: ['get the right price', 'get a wrong price'], part: n => n / 10000 },
    buttons: [
      ['Cache, then database', 'Sometimes the two updates interleave, and the cache and the database disagree until the next change.'],
      ['Database, then DEL', 'The cache is only stale for the few milliseconds before the DEL. After that, the next reader fetches the current price.'],
    ],
  },
];

export class Lessons {
  constructor(source, begin) {
    this.source = source;
    this.begin = begin;
    this.lesson = null;
    this.numbers = [];
    this.button = null;
    this.crowd = new Crowd();
    $('learn').addEventListener('click', () => this.toggle());
    $('lessons').addEventListener('click', event => {
      const { lesson, choice } = event.target.closest('button')?.dataset ?? {};
      if (lesson !== undefined) this.open(lesson === '' ? null : +lesson);
      if (choice !== undefined) this.press(+choice);
    });
    this.paint();
  }

  // Open the lesson named in the URL, if any, e.g. #lesson=stampede.
  followLink() {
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
    this.draw();
  }

  // Show either the cluster or the current lesson's crowd on the stage.
  draw() {
    const lesson = LESSONS[this.lesson];
    const isDrawn = Boolean(lesson?.crowd) && !$('lessons').hidden;
    document.body.classList.toggle('crowded', isDrawn);
    if (isDrawn) this.crowd.open(lesson.buttons.map(([text]) => text), lesson.crowd);
  }

  open(lesson) {
    Object.assign(this, { lesson, numbers: [], button: null });
    this.paint();
    this.draw();
    // Reset the ring so that it doesn't keep playing the previous lesson's scenario.
    if (lesson !== null) this.begin(cluster([]));
  }

  async press(button) {
    const lesson = LESSONS[this.lesson];
    this.button = button;
    this.numbers[button] = undefined;
    this.paint();
    const { number, story } = await this.source.measure(lesson.name, button);
    if (LESSONS[this.lesson] !== lesson) return;
    this.numbers[button] = lesson.format(number);
    this.isOne = number === 1;
    this.paint();
    if (story) {
      const read = readStory(story);
      this.crowd.go(button, { story: read, lasts: read.lasts });
    } else if (lesson.crowd) this.send(lesson.crowd, button, number);
    const shown = lesson.buttons[button][2];
    if (shown) this.begin(structuredClone(shown));
  }

  send(crowd, button, number) {
    // If the result is a count of dots, the first button's result sets the size of the crowd.
    if (button === 0) this.all = number;
    const total = crowd.part.length > 1 ? this.all : crowd.of;
    const count = Math.max(1, Math.round(total * crowd.part(number, this.all)));
    this.crowd.go(button, { total, through: count, says: this.numbers[button] });
  }

  paint() {
    set($('lessons'), this.lesson === null ? list() : this.question());
  }

  question() {
    const lesson = LESSONS[this.lesson];
    const { button, numbers } = this;
    const isDone = button !== null && numbers[button] !== undefined;
    const choices = lesson.buttons.map(
      ([text], i) =>
        `<button class="choice" data-choice="${i}" data-key="choice${i}" aria-pressed="${button === i}" ${i && numbers[0] === undefined ? 'disabled' : ''}><span>${text}</span><span>${numbers[i] ?? ''}</span></button>`,
    );
    const next = LESSONS[this.lesson + 1];
    return `<button data-lesson="" data-key="all">← All lessons</button>
      <p class="soft small">${this.lesson + 1} of ${LESSONS.length} · ${lesson.title}</p><p class="question">${lesson.question}</p>
      ${choices.join('')}<p class="number">${isDone ? numbers[button] : button === null ? '?' : '…'}</p><p class="soft">${(isDone && this.isOne && lesson.one) || lesson.unit}</p>
      <p aria-live="polite">${isDone ? lesson.buttons[button][1] : button === null ? 'Guess first, then press a button.' : 'Measuring.'}</p>
      ${isDone && button === 1 && next ? `<button class="go" data-lesson="${this.lesson + 1}" data-key="next">Next: ${next.title}</button>` : ''}`;
  }
}

const list = () =>
  `<h2>${LESSONS.length} lessons</h2><p class="soft small">One question, two buttons, one number.</p><ol class="lessons">${LESSONS.map(
    (lesson, i) => `<li><button data-lesson="${i}" data-key="lesson${i}"><span class="soft">${i + 1}</span><span><b>${lesson.title}</b><span class="soft small">${lesson.question}</span></span></button></li>`,
  ).join('')}</ol>`;
