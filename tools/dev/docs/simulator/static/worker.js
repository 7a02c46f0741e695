// A web worker that runs the simulator, using the same Python code as the server. No data leaves
// the browser.

import { loadPyodide } from './pyodide/pyodide.mjs';

let session = null;
let Replay;
let measure;
let scenarioOf;

// Wrap fetch() to report download progress.
let loaded = 0;
const originalFetch = self.fetch;
self.fetch = async (...request) => {
  const response = await originalFetch(...request);
  const counter = new TransformStream({
    transform(chunk, output) {
      loaded += chunk.length;
      postMessage({ loaded });
      output.enqueue(chunk);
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
  ({ measure, story_of: scenarioOf } = python.pyimport(
    'clustrio.tools.dev.docs.simulator.lessons',
  ));
}

const ready = load();

const METHODS = {
  start({ options, until }) {
    session?.destroy();
    session = Replay(JSON.stringify(options));
    return { events: JSON.parse(session.run(until)), simulatedUntil: until, isNew: true };
  },
  run: ({ until }) => ({ events: JSON.parse(session.run(until)), simulatedUntil: until }),
  measure: ({ lesson, button }) => ({
    number: measure(lesson, button),
    scenario: JSON.parse(scenarioOf(lesson, button)),
  }),
  act: ({ t, verb, n, params }) => ({
    ...JSON.parse(session.act(t, verb, n, JSON.stringify(params))),
    simulatedUntil: t,
  }),
};

onmessage = async ({ data }) => {
  try {
    await ready;
    postMessage({ id: data.id, ...METHODS[data.method](data) });
  } catch (error) {
    postMessage({ id: data.id, error: String(error) });
  }
};
