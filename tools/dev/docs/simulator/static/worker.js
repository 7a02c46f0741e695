// A web worker that runs the simulator, using the same Python code as the server. No data leaves
// the browser.

import { loadPyodide } from './pyodide/pyodide.mjs';

let session = null;
let Replay;
let measure;
let storyOf;

// Wrap fetch() to report download progress.
let loaded = 0;
const get = self.fetch;
self.fetch = async (...request) => {
  const response = await get(...request);
  const counter = new TransformStream({
    transform(part, output) {
      loaded += part.length;
      postMessage({ loaded });
      output.enqueue(part);
    },
  });
  return new Response(response.body.pipeThrough(counter), response);
};

async function load() {
  const python = await loadPyodide({ indexURL: new URL('./pyodide/', import.meta.url).href });
  const archive = await fetch(new URL('./clustrio.zip', import.meta.url));
  python.unpackArchive(await archive.arrayBuffer(), 'zip', { extractDir: '/clustrio' });
  python.runPython('import sys; sys.path.insert(0, "/clustrio")');
  ({ Replay } = python.pyimport('clustrio.tools.dev.docs.simulator.session'));
  ({ measure, story_of: storyOf } = python.pyimport('clustrio.tools.dev.docs.simulator.lessons'));
}

const ready = load();

const ORDERS = {
  begin({ wanted, until }) {
    session?.destroy();
    session = Replay(JSON.stringify(wanted));
    return { events: JSON.parse(session.run(until)), horizon: until, isNew: true };
  },
  run: ({ until }) => ({ events: JSON.parse(session.run(until)), horizon: until }),
  measure: ({ lesson, button }) => ({ number: measure(lesson, button), story: JSON.parse(storyOf(lesson, button)) }),
  act: ({ t, verb, n, more }) => ({ ...JSON.parse(session.act(t, verb, n, JSON.stringify(more))), horizon: t }),
};

onmessage = async ({ data }) => {
  try {
    await ready;
    postMessage({ id: data.id, ...ORDERS[data.order](data) });
  } catch (failure) {
    postMessage({ id: data.id, failure: String(failure) });
  }
};
