// The command console, with autocompletion for commands and for keys that the page has loaded.

import { callApi, latest } from './api.js';
import { $, button, h, renderKeyName, setChildren } from './dom.js';
import { notifyChanged, quoteArg, unlock } from './edits.js';
import { formatError, formatSize } from './format.js';

const SUGGESTIONS_MAX = 6;
const REPLIES_MAX = 50;

const input = $('command');
const history = [];
let commands = null;
let suggestions = [];
let selectedIndex = 0;
let historyOffset = 0;

function suggestionsFor(line) {
  const upper = line.toUpperCase();
  const cells = ({ name: title, usage, summary }) => [
    h('span.name.cut', h('b', title), h('span.soft', usage.slice(title.length))),
    h('span.soft.cut', summary),
  ];
  const command = commands.find(each => upper.startsWith(`${each.name} `));
  if (!command) {
    return commands
      .filter(each => line && each.name.startsWith(upper))
      .map(each => ({ text: `${each.name} `, cells: cells(each) }));
  }
  const prefix = line.slice(command.name.length + 1);
  const listedKeys = [...document.querySelectorAll('#keys a')].map(a => ({
    key: new URLSearchParams(a.hash.slice(1)).get('key'),
  }));
  const loadedKeys = new Map(
    [...listedKeys, ...(latest.activity?.hot.keys ?? []), ...(latest.memory?.largest ?? [])].map(
      each => [each.key, each],
    ),
  );
  const keys = prefix
    ? [...loadedKeys.values()]
        .filter(each => each.key.startsWith(prefix))
        .slice(0, SUGGESTIONS_MAX - 1)
    : [];
  return [
    ...keys.map(each => ({
      text: `${command.name} ${quoteArg(each.key)} `,
      cells: [
        h('span.cut', renderKeyName(each.key)),
        h('span.soft', each.type && `${each.type}, ${formatSize(each.bytes)}`),
      ],
    })),
    { text: input.value, cells: cells(command) },
  ];
}

function showSuggestions() {
  suggestions = Array.isArray(commands)
    ? suggestionsFor(input.value.trimStart()).slice(0, SUGGESTIONS_MAX)
    : [];
  selectedIndex = Math.max(0, Math.min(selectedIndex, suggestions.length - 1));
  setChildren(
    $('offers'),
    suggestions.map((each, i) =>
      h(
        'li',
        {
          id: `offer${i}`,
          role: 'option',
          'aria-selected': i === selectedIndex,
          onclick: () => acceptSuggestion(i),
        },
        each.cells,
      ),
    ),
  );
  $('offers').hidden = !suggestions.length;
  input.ariaExpanded = String(suggestions.length > 0);
  if (suggestions.length) {
    input.setAttribute('aria-activedescendant', `offer${selectedIndex}`);
  } else {
    input.removeAttribute('aria-activedescendant');
  }
}

function acceptSuggestion(i) {
  input.value = suggestions[i].text;
  input.focus();
  selectedIndex = 0;
  showSuggestions();
}

input.oninput = async () => {
  selectedIndex = historyOffset = 0;
  if (!commands) {
    commands = [];
    const response = await callApi('commands');
    commands = response.error ? null : response;
  }
  showSuggestions();
};

input.onkeydown = event => {
  const step = (event.key === 'ArrowDown') - (event.key === 'ArrowUp');
  if (
    event.key === 'Tab' &&
    !event.shiftKey &&
    suggestions.length &&
    suggestions[selectedIndex].text !== input.value
  ) {
    acceptSuggestion(selectedIndex);
  } else if (!step) {
    return;
  } else if (historyOffset || !input.value) {
    historyOffset = Math.max(0, Math.min(history.length, historyOffset - step));
    input.value = history[history.length - historyOffset] ?? '';
  } else {
    selectedIndex += step;
    showSuggestions();
  }
  event.preventDefault();
};

$('console').onsubmit = async event => {
  event.preventDefault();
  const line = input.value.trim();
  const row = h('p', h('b', `› ${line}\n`));
  const replies = $('replies');
  if (!line) return;
  history.push(line);
  input.value = '';
  historyOffset = 0;
  showSuggestions();
  replies.append(row);
  if (replies.children.length > REPLIES_MAX) replies.firstChild.remove();
  const response = await callApi('console', { line });
  if (response.is_locked) {
    row.append(
      h('span.signal', `Not sent: ${response.error}. `),
      button('Unlock', () => unlock(() => ((input.value = line), input.focus()))),
    );
  } else if (response.error) {
    row.append(h('span.signal', formatError(response)));
  } else {
    row.append(response.reply, h('span.soft', response.node && `  (node ${response.node})`));
  }
  replies.scrollTop = replies.scrollHeight;
  if (response.may_have_written) notifyChanged();
};
