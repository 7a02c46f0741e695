// The read-only lock and the edit dialogs. Each edit previews its command before it is sent. The
// lock is enforced by the backend; this module only displays its state.

import { callApi, latest } from './api.js';
import {
  $,
  button,
  h,
  renderKeyName,
  setChildren,
  showToast,
  truncate,
  updateChildren,
} from './dom.js';
import { formatCount, formatError, formatNumber, roundEstimate } from './format.js';

let isUnlocked = false;

// `isLarge` means that the change may have made the memory map obsolete.
export function notifyChanged(isLarge = false) {
  return dispatchEvent(new CustomEvent('changed', { detail: isLarge }));
}

// Quote an argument using the console's syntax.
export function quoteArg(arg) {
  if (/^[^\s"'\\]+$/.test(arg)) return arg;
  const escaped = arg.replace(/\\(?!x[0-9a-f]{2})|"/g, '\\$&').replaceAll('\n', '\\n');
  return `"${escaped}"`;
}

export function showLock({ unlocked_s }) {
  isUnlocked = unlocked_s > 0;
  document.body.classList.toggle('unlocked', isUnlocked);
  $('shackle').setAttribute(
    'd',
    isUnlocked ? 'M3 6V4a3 3 0 0 1 5.8-1.2' : 'M3 6V4a3 3 0 0 1 6 0v2',
  );
  const label = isUnlocked ? `Unlocked for ${Math.ceil(unlocked_s / 60)} min` : 'Read-only';
  $('lock').ariaLabel = label;
  updateChildren($('locked'), label);
}

// The dialog stays open if `send` returns an error, so that the user's input isn't lost.
function showConfirmDialog({ title, body, submitLabel, send, onSuccess }) {
  const errorLine = h('p.signal', { role: 'alert' });
  const submitButton = h('button.go', submitLabel);
  async function onsubmit(event) {
    event.preventDefault();
    if (submitButton.ariaDisabled) return;
    submitButton.ariaDisabled = 'true';
    const response = await send();
    submitButton.ariaDisabled = null;
    if (response.error) return setChildren(errorLine, formatError(response));
    // The user may have cancelled this dialog and opened another in the meantime.
    if (submitButton.isConnected) $('ask').close();
    onSuccess(response);
  }
  const heading = h('h2', { id: 'question' }, title);
  const cancelButton = button('Cancel', () => $('ask').close(), 'line');
  const footer = h('footer', cancelButton, submitButton);
  $('ask').replaceChildren(h('form', { onsubmit }, heading, body, errorLine, footer));
  $('ask').showModal();
  return submitButton;
}

export function unlock(onSuccess) {
  const { server = 'this server', requests_per_second: rate, may_unlock } = latest.activity ?? {};
  if (may_unlock === false) {
    return showToast('This page was started with --read-only, and cannot be unlocked.');
  }
  const load = rate
    ? `It is serving about ${formatNumber(roundEstimate(rate))} requests per second. `
    : '';
  const warning = `${load}Changes cannot be undone. The page locks itself again after 15 minutes.`;
  showConfirmDialog({
    title: `Allow changes to ${server}?`,
    body: h('p.soft', warning),
    submitLabel: 'Unlock',
    send: () => callApi('lock', { unlock: true }),
    onSuccess(response) {
      showLock(response);
      onSuccess?.();
    },
  });
}

export async function toggleLock() {
  if (!isUnlocked) return unlock();
  const response = await callApi('lock', { unlock: false });
  if (response.error) {
    showToast(formatError(response));
  } else {
    showLock(response);
  }
}

function renderTextField(text, isSingleLine, oninput) {
  const rows = Math.min(12, 1 + text.split('\n').length + Math.floor(text.length / 60));
  const field = h(isSingleLine ? 'input' : 'textarea', {
    'aria-labelledby': 'question',
    rows: isSingleLine ? null : rows,
    spellcheck: false,
    oninput,
  });
  field.value = text;
  return field;
}

// `writeCommand` builds the command from the entered text. The command is only sent if the reply to
// `readCommand` still matches `version`.
export function openEditDialog(edit) {
  if (!isUnlocked) return unlock(() => openEditDialog(edit));
  const { title, text, isSingleLine, writeCommand, readCommand = [], version = '' } = edit;
  const preview = h('code');
  const field = text == null ? null : renderTextField(text, isSingleLine, showPreview);
  const command = () => writeCommand(field?.value);
  function showPreview() {
    setChildren(preview, truncate(command().map(quoteArg).join(' '), 300));
  }
  showPreview();
  const condition =
    'The change is only sent if the value is unchanged since you opened it. Escape bytes as \\xNN.';
  showConfirmDialog({
    title,
    body: [field, preview, readCommand.length > 0 && h('p.soft.small', condition)],
    submitLabel: 'Send',
    send: () => callApi('change', { command: command(), if: readCommand, version }),
    onSuccess: () => notifyChanged(),
  });
}

function renderDeletionRow(label, count) {
  return h('p.row', h('span.group', label), h('span', formatCount(count, 'key')));
}

function renderDeletionGroup({ keys, pattern, example }) {
  const exampleName = renderKeyName(example, 100);
  if (keys <= 1) return renderDeletionRow(exampleName, keys);
  const label = [renderKeyName(pattern, 100), h('span.soft.small', 'such as ', exampleName)];
  return renderDeletionRow(label, keys);
}

function renderDeletionPreview({ keys, groups, other_keys, is_complete, notes }) {
  const limitWarning =
    'The preview stopped at its size limit, so more keys may match. ' +
    'Repeat the deletion to remove them.';
  const scope = keys
    ? 'Only the keys counted here are deleted. This cannot be undone.'
    : 'No keys match.';
  return [
    groups.map(renderDeletionGroup),
    other_keys > 0 && renderDeletionRow('other patterns', other_keys),
    notes.map(note => h('p.signal', note)),
    !is_complete && h('p.signal', limitWarning),
    h('p.soft.small', scope),
  ];
}

function reportDeletion({ deleted, left }) {
  const remainder = left ? `, and stopped with ${formatNumber(left)} left` : '';
  showToast(`Deleted ${formatCount(deleted, 'key')}${remainder}.`);
  notifyChanged(true);
}

// Preview the keys that match a pattern, and delete them once the user confirms. Both phases take
// one request per step, so closing the dialog stops them.
export async function deleteMatching(pattern) {
  if (!isUnlocked) return unlock(() => deleteMatching(pattern));
  const body = h('div.preview');
  const status = h('p.soft', { role: 'status' }, 'Looking for matching keys …');
  const isOpen = () => $('ask').open && body.isConnected;
  let preview;
  async function send() {
    for (;;) {
      const response = await callApi('delete', { ticket: preview.ticket });
      if (response.error) notifyChanged(true);
      if (response.error || !response.left || !isOpen()) return response;
      const total = formatCount(preview.keys, 'key');
      setChildren(status, `Deleted ${formatNumber(response.deleted)} of ${total} …`);
    }
  }
  const submitButton = showConfirmDialog({
    title: ['Delete the keys that match ', renderKeyName(pattern, 100), '?'],
    body: [status, body],
    submitLabel: 'Delete',
    send,
    onSuccess: reportDeletion,
  });
  submitButton.disabled = true;
  preview = await callApi('preview', { pattern });
  while (isOpen() && !preview.error && !preview.is_ready) {
    const found = formatCount(preview.keys, 'key');
    setChildren(status, `Found ${found} among about ${formatNumber(preview.looked_at)} so far …`);
    preview = await callApi('preview', { ticket: preview.ticket });
  }
  if (!isOpen()) return;
  if (preview.error) return setChildren(status, h('span.signal', formatError(preview)));
  setChildren(status);
  setChildren(body, renderDeletionPreview(preview));
  const exactCount = preview.keys === 1 ? 'one key' : `${formatNumber(preview.keys)} keys`;
  setChildren(submitButton, `Delete ${exactCount}`);
  submitButton.disabled = !preview.keys;
}
