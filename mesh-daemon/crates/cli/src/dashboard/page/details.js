// The details of one service, and the log of one of its tasks.

import { $, badge, clock, h, hasEnded, link, show, size, table, taskKind } from './elements.js';
import { get } from './freshness.js';

const LOG_TIMEOUT = 8000;
// As in `meshctl service ps`.
const ID_LENGTH = 12;
// A log that is scrolled to within so many pixels of its end stays at its end.
const END_MARGIN = 24;
// The selection for which a log is on its way. A slow log is thus not overtaken by that of each new failure.
let awaited = null;

function taskRow(task, load, isShown) {
  const state = task.isOutOfReach ? badge('idle', 'unknown')
    : load?.ailment ? [badge('bad', load.is_ejected ? 'ejected' : 'sick'), h('small', {}, load.ailment)] : badge(taskKind(task), task.state);
  return [
    [link(task.id, task.owner, task.name, { 'data-task': task.id, 'aria-pressed': isShown }), h('small', {}, task.id.slice(0, ID_LENGTH))], task.host,
    [state, h('small', {}, `${hasEnded(task) ? 'at' : 'since'} ${clock(task.since)}`), task.image !== task.owner.image && h('small', {}, task.image), task.error && h('small', {}, task.error)].flat()];
}

// What the replicas of a service have done between the last two readings.
function replicaTable(tasks, loads) {
  const figure = (value, digits = 0, unit = '') => (typeof value === 'number' ? `${value.toFixed(digits)}${unit}` : '-');
  const rows = tasks.filter((task) => loads[task.id]).map((task) => {
    const load = loads[task.id];
    return [task.name, figure(load.connections_per_s), figure(load.in_flight), figure(load.refusals_per_s), figure(load.first_byte_ms, 1, ' ms'),
      figure(load.cpu === null ? null : 100 * load.cpu, 0, '%'), size(load.memory)];
  });
  return rows.length > 0 && [h('h3', {}, 'Load'), table(['', 'Conn/s', 'In flight', 'Refused/s', 'First byte', 'CPU', 'Memory'], rows)];
}

export function showDetails(view) {
  const { serviceOf, flows, loads } = view.picture, service = serviceOf.get(view.service);
  $('panel').hidden = !service;
  if (!service) return;
  const pairs = (list) => h('dl', {}, list.filter(([, value]) => value !== undefined).flatMap(([name, value]) => [h('dt', {}, name), h('dd', {}, value)]));
  const list = (items) => items.join(', ') || undefined;
  const own = flows.filter((it) => [it.from, it.to].includes(service.name) && (it.hasConnected || it.connections || it.dropped));
  const outcome = (it) => [it.reasons && badge(it.hasLastingDrops ? 'bad' : 'idle', it.reasons), it.refused > 0 && badge('warn', `${it.refused} refused`), it.audited > 0 && badge('warn', `${it.audited} audited`)];
  show('details', h('h2', {}, service.name, badge(service.kind, service.count)),
    pairs([['Condition', service.verdict], ['Load', service.load || undefined], ['Image', service.image], ['Mode', service.mode], ['Scaling', service.autoscale ?? undefined], ['Schedule', service.schedule ?? undefined], ['Ports', list(service.ports)], ['Networks', list(service.networks.map((it) => it.name))],
      ['Allows', service.allows], ['Rollout', service.update?.message]]),
    h('h3', {}, service.mode.endsWith('job') ? 'Runs' : 'Tasks'),
    table([], service.tasks.map((task) => taskRow(task, loads[task.id], task.id === view.shown?.id))),
    replicaTable(service.tasks, loads),
    own.length > 0 && [h('h3', {}, 'Flows of the last minute'), table(['', 'Port', 'New', ''], own.map((it) => [it.to === service.name ? `from ${it.from}` : `to ${it.to}`, it.port, it.connections, outcome(it)]))],
    Object.keys(service.labels).length > 0 && [h('h3', {}, 'Labels'), pairs(Object.entries(service.labels))]);
}

// The task that the user has chosen. Otherwise the one that tells what goes wrong, the one that still runs, or the latest with a log.
function taskToShow({ task: chosen, shown }, { tasks, witness }) {
  if (chosen) return tasks.find((it) => it.id === chosen);
  const running = tasks.filter((it) => it.state === 'running');
  return witness ?? running.find((it) => it.id === shown?.id) ?? running[0] ?? tasks.find(hasEnded) ?? tasks[0];
}

function putLog(view, task, text) {
  const logs = $('logs'), isAtEnd = task?.id !== view.shown?.id || logs.scrollHeight - logs.scrollTop - logs.clientHeight < END_MARGIN;
  view.shown = task;
  show('logs-title', task ? ['Log of ', task.name, h('small', {}, task.id.slice(0, ID_LENGTH))] : 'Log');
  show('logs-note');
  show('logs', text);
  if (isAtEnd) logs.scrollTop = logs.scrollHeight;
  showDetails(view);
}

// A log stays in view until another one has come, and a note says if it is no longer renewed.
export async function showLog(view) {
  const service = view.picture.serviceOf.get(view.service);
  if (!service) return;
  const task = taskToShow(view, service);
  if (!view.shown) putLog(view, null, '');
  if (!task) return show('logs-note', view.shown ? 'The task is no longer listed. This is its last log.' : 'The service has no task.');
  if (!task.node) return view.shown ? show('logs-note', `${task.name} has no node, and so no log.`) : putLog(view, task, 'The task has no node, and so no log.');
  const selection = () => `${view.service} ${view.task}`, asked = selection();
  if (awaited === asked) return;
  awaited = asked;
  const answer = await get(`logs/${task.id}`, LOG_TIMEOUT, 'The log does not arrive.').catch((error) => error);
  if (awaited === asked) awaited = null;
  if (selection() !== asked) return;
  if (answer instanceof Error) return show('logs-note', answer.message, view.shown && ' What you see is no longer current.');
  const text = answer.replace(/\x1b\[[0-9;]*[A-Za-z]/g, '');
  // A node removes the log of an ended task before the managers forget the task.
  if (text || task.id !== view.shown?.id) putLog(view, task, text || 'No output.');
  else show('logs-note');
}
