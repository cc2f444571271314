// Builds elements and words figures. All that users wrote enters the page as text nodes.

export const MAX_ROWS = 100;
export const $ = (id) => document.getElementById(id);

export function h(tag, attributes, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children.flat().filter((child) => child || child === 0));
  return element;
}

// Leaves an unchanged part alone, and otherwise keeps the focus on the element with the same key.
export function show(id, ...children) {
  const now = h('div', {}, ...children), part = $(id), key = document.activeElement?.dataset.key;
  if (now.innerHTML === part.innerHTML) return;
  const hadFocus = part.contains(document.activeElement);
  part.replaceChildren(...now.childNodes);
  if (hadFocus && key) part.querySelector(`[data-key="${CSS.escape(key)}"]`)?.focus({ preventScroll: true });
}

export const badge = (kind, text) => h('span', { class: `badge ${kind}` }, text);
export const table = (heads, rows) => h('table', {}, h('tr', {}, heads.map((head) => h('th', {}, head))),
  rows.slice(0, MAX_ROWS).map((cells) => h('tr', {}, cells.map((cell) => h('td', {}, cell)))),
  rows.length > MAX_ROWS && h('tr', {}, h('td', {}, `${rows.length - MAX_ROWS} more`)));
export const link = (place, service, text, more = {}) => h('button', { class: 'link', 'data-key': `${place} ${service.id}`, 'data-service': service.id, ...more }, text);

export const count = (n, what) => `${n} ${what}${n === 1 ? '' : 's'}`;
export const words = (text) => text.replaceAll('_', ' ');

export function size(bytes) {
  if (bytes >= 2 ** 30) return `${(bytes / 2 ** 30).toFixed(1)} GiB`;
  return bytes >= 2 ** 20 ? `${Math.ceil(bytes / 2 ** 20)} MiB` : bytes >= 2 ** 10 ? `${Math.ceil(bytes / 2 ** 10)} KiB` : `${bytes} B`;
}

export function duration(milliseconds) {
  const seconds = Math.max(0, milliseconds / 1000);
  const [length, unit] = [[86400, 'd'], [3600, 'h'], [60, 'min']].find(([least]) => seconds >= least) ?? [1, 's'];
  return `${Math.floor(seconds / length)} ${unit}`;
}

export const since = (time) => Date.now() - Date.parse(time);
export const ago = (time) => (since(time) < 60_000 ? 'just now' : `${duration(since(time))} ago`);

// The local time, with its date unless that is today.
export function clock(time) {
  const date = new Date(time), isToday = date.toDateString() === new Date().toDateString();
  return date.toLocaleString('en-GB', { timeStyle: 'medium', dateStyle: isToday ? undefined : 'medium' });
}

export const hasEnded = (task) => ['complete', 'shutdown', 'failed', 'rejected', 'orphaned', 'remove'].includes(task.state);
export const taskKind = (task) => (task.state === 'running' ? 'good' : ['failed', 'rejected'].includes(task.state) ? 'bad' : hasEnded(task) ? 'idle' : 'warn');
