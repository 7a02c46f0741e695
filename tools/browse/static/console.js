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

function renderCommandCells({ name, usage, summary }) {
  const syntax = h('span.name.cut', h('b', name), h('span.soft', usage.slice(name.length)));
  return [syntax, h('span.soft.cut', summary)];
}

function renderKeyCells({ key, type, bytes }) {
  const details = type && `${type}, ${formatSize(bytes)}`;
  return [h('span.cut', renderKeyName(key)), h('span.soft', details)];
}

// Return the keys that the page has already loaded, without duplicates.
function loadedKeys() {
  const links = [...document.querySelectorAll('#keys a')];
  const listed = links.map(link => ({ key: new URLSearchParams(link.hash.slice(1)).get('key') }));
  const hot = latest.activity?.hot.keys ?? [];
  const largest = latest.memory?.largest ?? [];
  const byName = new Map([...listed, ...hot, ...largest].map(each => [each.key, each]));
  return [...byName.values()];
}

function suggestionsFor(line) {
  const upper = line.toUpperCase();
  const command = commands.find(each => upper.startsWith(`${each.name} `));
  if (!command) {
    const matching = commands.filter(each => line && each.name.startsWith(upper));
    return matching.map(each => ({ text: `${each.name} `, cells: renderCommandCells(each) }));
  }
  const prefix = line.slice(command.name.length + 1);
  const keys = prefix ? loadedKeys().filter(each => each.key.startsWith(prefix)) : [];
  const keySuggestions = keys.slice(0, SUGGESTIONS_MAX - 1).map(each => ({
    text: `${command.name} ${quoteArg(each.key)} `,
    cells: renderKeyCells(each),
  }));
  return [...keySuggestions, { text: input.value, cells: renderCommandCells(command) }];
}

function renderSuggestion({ cells }, i) {
  const attributes = {
    id: `offer${i}`,
    role: 'option',
    'aria-selected': i === selectedIndex,
    onclick: () => acceptSuggestion(i),
  };
  return h('li', attributes, cells);
}

function showSuggestions() {
  const all = Array.isArray(commands) ? suggestionsFor(input.value.trimStart()) : [];
  suggestions = all.slice(0, SUGGESTIONS_MAX);
  selectedIndex = Math.max(0, Math.min(selectedIndex, suggestions.length - 1));
  setChildren($('offers'), suggestions.map(renderSuggestion));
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
  selectedIndex = 0;
  historyOffset = 0;
  if (!commands) {
    commands = [];
    const response = await callApi('commands');
    commands = response.error ? null : response;
  }
  showSuggestions();
};

input.onkeydown = event => {
  const step = (event.key === 'ArrowDown') - (event.key === 'ArrowUp');
  const canComplete = suggestions.length > 0 && suggestions[selectedIndex].text !== input.value;
  if (event.key === 'Tab' && !event.shiftKey && canComplete) {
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

function renderReply(line, response) {
  function restoreLine() {
    input.value = line;
    input.focus();
  }
  if (response.is_locked) {
    const unlockButton = button('Unlock', () => unlock(restoreLine));
    return [h('span.signal', `Not sent: ${response.error}. `), unlockButton];
  }
  if (response.error) return [h('span.signal', formatError(response))];
  return [response.reply, h('span.soft', response.node && `  (node ${response.node})`)];
}

$('console').onsubmit = async event => {
  event.preventDefault();
  const line = input.value.trim();
  if (!line) return;
  history.push(line);
  input.value = '';
  historyOffset = 0;
  showSuggestions();
  const row = h('p', h('b', `› ${line}\n`));
  const replies = $('replies');
  replies.append(row);
  if (replies.children.length > REPLIES_MAX) replies.firstChild.remove();
  const response = await callApi('console', { line });
  row.append(...renderReply(line, response));
  replies.scrollTop = replies.scrollHeight;
  if (response.may_have_written) notifyChanged();
};
