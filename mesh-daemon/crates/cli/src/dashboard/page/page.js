// Shows the picture of the swarm, and takes the user's input.

import { showDetails, showLog } from './details.js';
import { $, MAX_ROWS, ago, badge, count, h, hasEnded, link, show, size, table, taskKind, words } from './elements.js';
import { judge, watch } from './freshness.js';
import { drawMap } from './map.js';
import { moveText, showTrouble } from './trouble.js';

const MAX_EDGES = 300, MAX_BOXES = 40, MAX_VOLUMES = 50, RULE = 'mesh.allow-from';
const SELECTABLE = '[data-service], [data-filter]';
// A filter that begins with this selects exactly one stack.
const STACK = 'stack:';
// `task` is the one that the user has chosen, and `shown` the one whose log is in the details.
const view = { picture: null, service: null, task: null, shown: null };

const byName = (a, b) => a.name.localeCompare(b.name, 'en', { numeric: true });
const number = new Intl.NumberFormat('en', { notation: 'compact' }).format;
const filter = () => $('filter').value.trim();
const chosenStack = () => (filter().startsWith(STACK) ? filter().slice(STACK.length).trim() : null);
const isWanted = (name) => (chosenStack() === null ? name.toLowerCase().includes(filter().toLowerCase()) : view.picture.stackOf.get(name) === chosenStack());
const KINDS = { healthy: 'good', idle: 'idle', complete: 'idle', progressing: 'live', degraded: 'warn', failed: 'bad', unknown: 'warn' };
const sum = (loads, field) => loads.reduce((total, load) => total + load[field], 0);
const loadText = (loads) => [loads.some((it) => it.cpu !== null) && `CPU ${Math.round(100 * sum(loads, 'cpu'))}%`, loads.length > 0 && size(sum(loads, 'memory'))].filter(Boolean).join(' · ');
const hasRule = (service) => !service.networks.some((it) => it.name === 'host') && [service, ...service.networks].some((it) => it.labels?.[RULE] !== undefined);

// A service without a rule of its own has that of each network.
function allowed(service) {
  const text = (labels) => (labels?.[RULE] === undefined ? 'all' : (labels[RULE] || 'no other service')
    + (/audit/i.test(service.labels[`${RULE}-mode`] ?? labels[`${RULE}-mode`]) ? ' (audit)' : ''));
  return RULE in service.labels ? text(service.labels) : service.networks.map((it) => `in ${it.name}: ${text(it.labels)}`).join('; ');
}

const isPartlyOpen = (service) => allowed(service).split('; ').some((it) => it.endsWith(': all'));
const isAudited = (service) => allowed(service).split('; ').every((it) => /(\(audit\)|: all)$/.test(it));

// Links the objects, and puts the condition of each service into words. The page judges nothing itself.
function prepare(picture) {
  picture.nodeOf = new Map(picture.nodes.sort(byName).map((node) => [node.id, Object.assign(node, { tasks: [] })]));
  picture.serviceOf = new Map(picture.services.sort(byName).map((it) => [it.id, Object.assign(it, { tasks: [] })]));
  picture.stackOf = new Map(picture.services.map((it) => [it.name, it.stack]));
  // The managers count a node as ready for some seconds after its last answer.
  for (const node of picture.nodes) node.trouble = node.state !== 'ready' ? node.state : Object.hasOwn(picture.silent ?? {}, node.name) && 'no answer';
  picture.tasks.sort((a, b) => hasEnded(a) - hasEnded(b) || (hasEnded(a) ? 0 : a.slot - b.slot) || Date.parse(b.since) - Date.parse(a.since));
  for (const task of picture.tasks) {
    const [service, node] = [picture.serviceOf.get(task.service), picture.nodeOf.get(task.node)];
    Object.assign(task, { owner: service, host: node?.name ?? '', isOutOfReach: Boolean(node?.trouble) && !hasEnded(task),
      name: `${service?.name}.${service?.mode.startsWith('global') ? node?.name ?? 0 : task.slot}` });
    service?.tasks.push(task);
    if (service && !hasEnded(task)) node?.tasks.push(task);
  }
  picture.isStale = picture.services.some((it) => it.condition.State === 'unknown') || !picture.nodes.some((node) => node.role === 'leader');
  for (const service of picture.services) {
    const { State: state, Reason: reason, TaskID: witness } = service.condition;
    service.witness = service.tasks.find((task) => task.id === witness);
    service.kind = KINDS[state];
    service.verdict = words(reason === 'none' ? state : `${state}: ${reason}`);
    const loads = service.tasks.flatMap((task) => picture.loads[task.id] ?? []);
    Object.assign(service, { load: loadText(loads), percent: Math.round(100 * sum(loads, 'cpu')), memory: sum(loads, 'memory') });
    service.allows = hasRule(service) ? allowed(service) : undefined;
    service.count = state === 'unknown' ? 'unknown' : service.mode.endsWith('job') && !service.running ? `${service.completed} completed` : `${service.running}/${service.desired}`;
    service.note = [service.range?.startsWith('asleep') ? 'asleep' : service.count, reason !== 'none' && words(reason), service.range?.replace(/^\w+ /, ''),
      hasRule(service) && (isAudited(service) ? 'audit' : isPartlyOpen(service) ? 'partly open' : 'rule'), service.bytes && `${number(service.bytes)}B/s`].filter(Boolean).join(' · ');
  }
  return picture;
}

// In a map that would be too large to read, each stack is one box. Returns their services by the keys of those boxes.
function foldedStacks({ services }) {
  const wanted = services.filter((it) => isWanted(it.name)), stacks = new Map();
  for (const it of wanted) if (it.stack) stacks.set(`(stack)${it.stack}`, [...stacks.get(`(stack)${it.stack}`) ?? [], it]);
  return new Map(wanted.length > MAX_BOXES && stacks.size > 1 ? [...stacks].filter(([, all]) => all.length > 1) : []);
}

// One call for each pair of ends. Standalone containers share a box.
function calls({ flows }, boxOf) {
  const pairs = new Map();
  const end = (name, outside) => (boxOf.has(name) ? boxOf.get(name) : name === '(outside)' ? outside : name.startsWith('container:') && '(containers)');
  for (const flow of flows) {
    const [from, to] = [end(flow.from, '(clients)'), end(flow.to, '(outside)')];
    const isTroubled = flow.hasLastingDrops || flow.refused || flow.audited;
    if (!from || !to || from === to || !(flow.hasConnected || isTroubled) || ![flow.from, flow.to, from, to].some((name) => !name.startsWith('(stack)') && isWanted(name))) continue;
    // Nearly each stack has clients and calls out, and those lines would hide the ones between stacks.
    if (!isTroubled && [flow.from, flow.to].includes('(outside)') && `${from}${to}`.includes('(stack)')) continue;
    const pair = pairs.get(`${from} ${to}`) ?? { from, to, ports: [], connections: 0, dropped: 0, refused: 0, audited: 0 };
    for (const field of ['connections', 'dropped', 'refused', 'audited']) pair[field] += flow[field];
    pair.hasLastingDrops ||= flow.hasLastingDrops;
    pair.ports.push(flow.port + (flow.reasons && ` (${flow.reasons})`));
    pairs.set(`${from} ${to}`, pair);
  }
  const weight = (pair) => 1000 * (pair.dropped + pair.refused + pair.audited) + pair.connections;
  const all = [...pairs.values()], kept = new Set(all.toSorted((a, b) => weight(b) - weight(a)).slice(0, MAX_EDGES));
  return [all.length - kept.size, all.filter((pair) => kept.has(pair)).map((pair) => {
    const [kind, label] = pair.hasLastingDrops ? ['bad', `${number(pair.dropped)} dropped`] : pair.refused ? ['warn', `${number(pair.refused)} refused`]
      : pair.audited ? ['warn', `${number(pair.audited)} audited`] : pair.connections ? ['live', number(pair.connections)] : ['idle', ''];
    const selected = boxOf.get(view.picture.serviceOf.get(view.service)?.name), isAside = selected && ![pair.from, pair.to].includes(selected);
    return { ...pair, label, kind: kind + (isAside ? ' aside' : ''), weight: Math.min(4, 1.4 + Math.log10(1 + pair.connections) / 1.6).toFixed(1),
      title: `${pair.from} → ${pair.to}: ${[...new Set(pair.ports)].join(', ')}`.replaceAll('(stack)', '') };
  })];
}

function showServices(picture) {
  const stacks = foldedStacks(picture), boxOf = new Map(picture.services.map((it) => [it.name, it.name]));
  stacks.forEach((all, key) => all.forEach((it) => boxOf.set(it.name, key)));
  const [hidden, edges] = calls(picture, boxOf), used = new Set(edges.flatMap((edge) => [edge.from, edge.to]));
  const kind = (service) => service.kind + (service.id === view.service ? ' selected' : '');
  const others = [['clients', 'by published ports'], ['outside', 'addresses of no task'], ['containers', 'of no service']];
  // The lines within a stack are not drawn, so its box tells of their drops.
  const dropping = new Set(picture.flows.filter((it) => it.hasLastingDrops && boxOf.get(it.from) === boxOf.get(it.to)).map((it) => boxOf.get(it.to)));
  const ofStack = ([key, all]) => ({ key, name: all[0].stack, filter: STACK + all[0].stack, note: `${all.length} services${dropping.has(key) ? ' · drops' : ''}`,
    kind: dropping.has(key) ? 'bad' : ['bad', 'warn', 'live', 'good'].find((kind) => all.some((it) => it.kind === kind)) ?? 'idle' });
  const ends = [...others.map(([name, note]) => ({ key: `(${name})`, name, note, kind: 'other' })), ...[...stacks].map(ofStack),
    ...picture.services.map((it) => ({ key: it.name, id: it.id, name: it.name, note: it.note, kind: kind(it) }))];
  show('map', edges.length > 0 && drawMap(ends.filter((end) => used.has(end.key)), edges));
  const rest = picture.services.filter((service) => !used.has(service.name) && !stacks.has(boxOf.get(service.name)) && isWanted(service.name));
  const ofStacks = ends.filter((end) => end.filter && !used.has(end.key)).map((it) => (
    h('button', { class: `card ${it.kind}`, 'data-key': it.key, 'data-filter': it.filter }, h('b', {}, it.name), h('small', {}, it.note))));
  show('others', ofStacks, rest.map((it) => link('card', it, [h('b', {}, it.name), h('small', {}, it.note)], { class: `card ${kind(it)}` })),
    hidden > 0 && h('p', {}, `${count(hidden, 'quieter line')} left out: filter by name to see them.`),
    !picture.services.length && h('p', {}, 'The swarm has no services yet.'));
  $('services').hidden = !$('map').firstChild && !$('others').firstChild;
}

const meter = (name, used, total, text) => h('label', {}, h('small', {}, `${name} ${text}`), h('meter', { value: (used / total).toFixed(2), high: 0.85, optimum: 0 }));

function showLoad({ services }) {
  const loaded = services.filter((it) => it.load && isWanted(it.name)).sort((a, b) => b.percent - a.percent || b.memory - a.memory);
  show('load', loaded.length > 0 && [h('h2', {}, 'Load', h('small', {}, 'of all tasks of a service, the busiest first; 100% is one core')),
    h('div', {}, loaded.map((it) => link('load', it, [h('b', {}, it.name), h('small', {}, it.load)], { class: `card ${it.kind}` })))]);
}

function showNodes({ nodes, loads, findings, isStale }) {
  show('nodes', nodes.flatMap((node) => {
    const tasks = node.tasks.filter((task) => isWanted(node.name) || isWanted(task.owner.name)).sort(byName);
    if (!tasks.length && !isWanted(node.name)) return [];
    // A node is one stop for the keyboard, and the arrow keys move among its tasks.
    const chips = tasks.map((task, at) => h('button', {
      class: `task ${node.state === 'down' ? 'bad' : isStale || task.isOutOfReach ? 'idle' : taskKind(task)}${task.service === view.service ? ' selected' : ''}`, tabindex: at ? -1 : 0, title: `${task.name}: ${task.state}`,
      'aria-label': `${task.name}: ${task.state}`, 'data-key': task.id, 'data-service': task.service, 'data-task': task.id,
    }, nodes.length <= 12 && tasks.length <= 24 && task.name));
    const load = !node.trouble && loads[node.id], cores = node.resources.NanoCPUs / 1e9, isBroken = findings?.some((it) => it.node === node.name && it.level === 'broken');
    return h('article', { class: node.trouble || isBroken ? 'bad' : 'good' },
      h('h3', { title: node.address }, node.name, node.trouble && badge('bad', node.trouble),
        node.availability !== 'active' && badge('warn', node.availability), h('small', {}, `${node.role} · ${count(node.tasks.length, 'task')}`)),
      load && h('div', { class: 'meters' }, load.cpu !== null && meter('CPU', load.cpu, cores, `${Math.min(100, Math.round(100 * load.cpu / cores))}% of ${count(cores, 'core')}`),
        meter('Memory', load.memory, node.resources.MemoryBytes, `${size(load.memory)} of ${size(node.resources.MemoryBytes)}`)),
      h('div', { class: 'tasks' }, chips));
  }));
  $('nodes').parentElement.hidden = !$('nodes').firstChild;
}

function showSites({ sites = [] }) {
  const kinds = { valid: 'good', pending: 'live', expiring: 'warn', missing: 'bad', expired: 'bad' };
  const all = sites.filter((it) => [it.name, it.service].some(isWanted));
  const rowsOf = (site) => (site.replicas.length ? site.replicas : [['-', '-', '-', '-']]).map((figures, at) => [
    ...(at ? ['', '', ''] : [site.name, badge(kinds[site.state] ?? 'idle', site.state), site.end.slice(0, 10)]), ...figures]);
  const rows = all.flatMap(rowsOf);
  show('sites', rows.length > 0 && [
    h('h2', {}, 'Sites', h('small', {}, rows.length > MAX_ROWS ? `${MAX_ROWS} of ${rows.length} rows: filter for the others` : 'requests of the last minute')),
    h('article', {}, table(['Site', 'Certificate', 'Expires', 'Replica', 'Requests', '5xx', 'Latency'], rows.slice(0, MAX_ROWS)))]);
}

function showVolumes({ volumes, moves, nodes, isStale }) {
  const kinds = { bound: 'good', assigned: 'live', moving: 'live', missing: 'bad', diverged: 'bad', unverified: 'warn' };
  const state = (it) => {
    const trouble = nodes.find((node) => node.name === it.node)?.trouble, move = moves.find((open) => open.From === it.node && open.Volumes.includes(it.name));
    if (isStale) return badge('idle', 'unknown');
    if (trouble) return badge(it.services.length ? 'bad' : 'idle', `node: ${trouble}`);
    if (it.state === 'standby') return [badge(it.standby.IsLate ? 'warn' : 'good', it.standby.IsLate ? 'standby: late' : 'standby'), h('small', {}, `${it.standby.AgeSeconds} s old`)];
    if (it.state === 'bound' && it.standby?.IsLate) return [badge('warn', 'its standby is late'), h('small', {}, it.standby.Error ?? '')];
    return move ? [badge('live', 'moving'), h('small', {}, moveText(move))] : badge(kinds[it.state] ?? 'idle', it.state || 'no service');
  };
  const all = volumes.filter((it) => [it.name, it.node, ...it.services].some(isWanted)).sort(byName);
  const rows = all.slice(0, MAX_VOLUMES).map((it) => [[it.name, h('small', {}, it.services.join(', '))], it.node, it.bytes === null ? '' : `${it.isPartial ? '> ' : ''}${size(it.bytes)}`, state(it)]);
  show('volumes', all.length > 0 && [h('h2', {}, 'Volumes', all.length > MAX_VOLUMES && h('small', {}, `${MAX_VOLUMES} of ${all.length}: filter for the others`)),
    h('article', {}, table(['Name and services', 'Node', 'Size', 'State'], rows))]);
}

function showStacks({ stacks, services }) {
  const kinds = { succeeded: 'good', failed: 'bad', unfinished: 'warn', submitted: 'idle' };
  const ofServices = new Set(services.filter((it) => isWanted(it.name)).map((it) => it.stack));
  const wanted = stacks.filter((it) => ofServices.has(it.name) || (chosenStack() === null && isWanted(it.name))), unread = wanted.filter((it) => it.isUnread).length;
  const cards = wanted.filter((it) => it.revisions.length + it.failure.length > 0).map(({ name, revisions, earlier, failure }) => h('article', {}, h('h3', {}, name),
    failure.length > 0 && h('p', { class: 'failure' }, failure.map((line) => h('small', {}, line))),
    table([], revisions.toReversed().map((it) => [`#${it.Number}`, badge(kinds[it.Outcome] ?? 'idle', it.Outcome), it.Description, ago(it.CreatedAt)])),
    earlier > 0 && h('small', {}, `${earlier} earlier: see meshctl stack history ${name}`)));
  show('stacks', cards.length + unread > 0 && [h('h2', {}, 'Revisions', unread > 0 && h('small', {}, `${count(unread, 'stack')} not read yet`)), h('div', {}, cards)]);
}

function render() {
  const { picture } = view;
  if (!picture) return;
  const running = picture.tasks.filter((task) => task.state === 'running').length;
  $('summary').textContent = [count(picture.nodes.length, 'node'), count(picture.services.length, 'service'), count(running, 'task')].join(' · ');
  $('summary').title = picture.host;
  judge(showTrouble(picture), !picture.isStale);
  [showServices, showNodes, showSites, showLoad, showVolumes, showStacks].forEach((part) => part(picture));
  const hasMatch = [...document.querySelectorAll('main > section:not(#trouble)')].some((part) => !part.hidden && part.firstChild);
  show('no-match', !hasMatch && `Nothing matches “${filter()}”.`);
  showDetails(view);
}

function select(target) {
  if (target.dataset.filter) {
    $('filter').value = target.dataset.filter;
    $('filter').focus();
    return render();
  }
  const isInside = $('panel').contains(target);
  if (!isInside) view.opener = target.dataset.key;
  Object.assign(view, { service: target.dataset.service, task: target.dataset.task, shown: null });
  render();
  if (!isInside) $('close').focus({ preventScroll: true });
  showLog(view);
}

function close() {
  Object.assign(view, { service: null, task: null, shown: null });
  render();
  document.querySelector(`[data-key="${CSS.escape(view.opener ?? '')}"]`)?.focus();
}

function take(picture) {
  view.picture = prepare(picture);
  render();
  showLog(view);
}

function takeToken() {
  if (location.hash) sessionStorage.token = location.hash.slice(1);
  history.replaceState(null, '', location.pathname);
}

document.addEventListener('click', ({ target }) => target.closest(SELECTABLE) && select(target.closest(SELECTABLE)));
document.addEventListener('keydown', (event) => {
  const { key, target } = event, sibling = { ArrowRight: 'nextElementSibling', ArrowLeft: 'previousElementSibling' }[key];
  if (key === 'Escape' && view.service) close();
  else if (key === '/' && target !== $('filter')) $('filter').focus();
  else if (sibling && target.matches('.task')) target[sibling]?.focus();
  else if (['Enter', ' '].includes(key) && target.matches('g[role=button]')) select(target);
  else return;
  event.preventDefault();
});
$('filter').addEventListener('input', render);
$('close').addEventListener('click', close);
addEventListener('hashchange', takeToken);
// The header stays in view, and the details begin below it.
new ResizeObserver(() => document.documentElement.style.setProperty('--header', `${$('header').offsetHeight}px`)).observe($('header'));
takeToken();
watch(take);
