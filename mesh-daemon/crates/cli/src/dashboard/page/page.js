// Polls the picture of the swarm and shows it. All that users wrote enters the page as text nodes.

import { drawMap } from './map.js';

const POLL_INTERVAL = 2000, MAX_EDGES = 300, MAX_BOXES = 40, MAX_ROWS = 100, MAX_VOLUMES = 50, RULE = 'mesh.allow-from';
const SELECTABLE = '[data-service], [data-filter]';
const $ = (id) => document.getElementById(id);
const view = { picture: null, service: null, task: null };

function h(tag, attributes, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children.flat().filter((child) => child || child === 0));
  return element;
}

async function get(path) {
  const response = await fetch(path, { headers: { Authorization: `Bearer ${sessionStorage.token}` } });
  if (!response.ok) throw new Error(await response.text());
  return response;
}

// Leaves an unchanged part alone, and otherwise keeps the focus on the element with the same key.
function show(id, ...children) {
  const now = h('div', {}, ...children), part = $(id), key = document.activeElement?.dataset.key;
  if (now.innerHTML === part.innerHTML) return;
  const hadFocus = part.contains(document.activeElement);
  part.replaceChildren(...now.childNodes);
  if (hadFocus && key) part.querySelector(`[data-key="${CSS.escape(key)}"]`)?.focus({ preventScroll: true });
}

const byName = (a, b) => a.name.localeCompare(b.name, 'en', { numeric: true });
const number = new Intl.NumberFormat('en', { notation: 'compact' }).format;
const count = (n, what) => `${n} ${what}${n === 1 ? '' : 's'}`;
const isWanted = (name) => name.toLowerCase().includes($('filter').value.trim().toLowerCase());
const badge = (kind, text) => h('span', { class: `badge ${kind}` }, text);
const table = (heads, rows) => h('table', {}, h('tr', {}, heads.map((head) => h('th', {}, head))),
  rows.slice(0, MAX_ROWS).map((cells) => h('tr', {}, cells.map((cell) => h('td', {}, cell)))),
  rows.length > MAX_ROWS && h('tr', {}, h('td', {}, `${rows.length - MAX_ROWS} more`)));
const link = (place, service, text, more = {}) => h('button', { class: 'link', 'data-key': `${place} ${service.id}`, 'data-service': service.id, ...more }, text);

function ago(time) {
  const seconds = Math.max(0, (Date.now() - Date.parse(time)) / 1000);
  const [size, unit] = [[86400, 'd'], [3600, 'h'], [60, 'min']].find(([least]) => seconds >= least) ?? [];
  return size ? `${Math.floor(seconds / size)} ${unit} ago` : 'just now';
}

const hasEnded = (task) => ['complete', 'shutdown', 'failed', 'rejected', 'orphaned', 'remove'].includes(task.state);
const taskKind = (task) => (task.state === 'running' ? 'good' : ['failed', 'rejected'].includes(task.state) ? 'bad' : hasEnded(task) ? 'idle' : 'warn');
const KINDS = { healthy: 'good', idle: 'idle', complete: 'idle', progressing: 'live', degraded: 'warn', failed: 'bad', unknown: 'warn' };
const ENDS = ['succeeded', 'failed', 'rolled_back', 'cancelled', 'superseded'];
const words = (text) => text.replaceAll('_', ' ');
const size = (bytes) => (bytes < 2 ** 30 ? `${Math.ceil(bytes / 2 ** 20)} MiB` : `${(bytes / 2 ** 30).toFixed(1)} GiB`);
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
  picture.tasks.sort((a, b) => hasEnded(a) - hasEnded(b) || a.slot - b.slot || b.since.localeCompare(a.since));
  for (const task of picture.tasks) {
    const [service, node] = [picture.serviceOf.get(task.service), picture.nodeOf.get(task.node)];
    Object.assign(task, { owner: service, host: node?.name ?? '', name: `${service?.name}.${service?.mode.startsWith('global') ? node?.name ?? 0 : task.slot}` });
    service?.tasks.push(task);
    if (service && !hasEnded(task)) node?.tasks.push(task);
  }
  picture.isStale = picture.services.some((it) => it.condition.State === 'unknown') || !picture.nodes.some((node) => node.role === 'leader');
  for (const service of picture.services) {
    const { State: state, Reason: reason, TaskID: witness } = service.condition;
    service.witness = service.tasks.find((task) => task.id === witness);
    service.kind = KINDS[state];
    service.verdict = words(reason === 'none' ? state : `${state}: ${reason}`);
    service.load = loadText(service.tasks.flatMap((task) => picture.loads[task.id] ?? []));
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
  return new Map(wanted.length > MAX_BOXES && stacks.size > 1 ? [...stacks].filter(([, all]) => all.length > 1 && $('filter').value !== `${all[0].stack}_`) : []);
}

// One call for each pair of ends. Standalone containers share a box.
function calls({ flows }, boxOf) {
  const pairs = new Map();
  const end = (name, outside) => (boxOf.has(name) ? boxOf.get(name) : name === '(outside)' ? outside : name.startsWith('container:') && '(containers)');
  for (const flow of flows) {
    const [from, to] = [end(flow.from, '(clients)'), end(flow.to, '(outside)')];
    const isTroubled = flow.dropped || flow.refused || flow.audited;
    if (!from || !to || from === to || !(flow.hasConnected || isTroubled) || ![flow.from, flow.to, from, to].some((name) => !name.startsWith('(stack)') && isWanted(name))) continue;
    // Nearly each stack has clients and calls out, and those lines would hide the ones between stacks.
    if (!isTroubled && [flow.from, flow.to].includes('(outside)') && `${from}${to}`.includes('(stack)')) continue;
    const pair = pairs.get(`${from} ${to}`) ?? { from, to, ports: [], connections: 0, dropped: 0, refused: 0, audited: 0 };
    for (const field of ['connections', 'dropped', 'refused', 'audited']) pair[field] += flow[field];
    pair.ports.push(flow.port + (flow.reasons && ` (${flow.reasons})`));
    pairs.set(`${from} ${to}`, pair);
  }
  const weight = (pair) => 1000 * (pair.dropped + pair.refused + pair.audited) + pair.connections;
  const all = [...pairs.values()], kept = new Set(all.toSorted((a, b) => weight(b) - weight(a)).slice(0, MAX_EDGES));
  return [all.length - kept.size, all.filter((pair) => kept.has(pair)).map((pair) => {
    const [kind, label] = pair.dropped ? ['bad', `${number(pair.dropped)} dropped`] : pair.refused ? ['warn', `${number(pair.refused)} refused`]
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
  const dropping = new Set(picture.flows.filter((it) => it.dropped && boxOf.get(it.from) === boxOf.get(it.to)).map((it) => boxOf.get(it.to)));
  const ofStack = ([key, all]) => ({ key, name: all[0].stack, filter: `${all[0].stack}_`, note: `${all.length} services${dropping.has(key) ? ' · drops' : ''}`,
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
}

function showTrouble({ services, nodes, silent, flows, findings, deployments, isStale }) {
  const ofServices = services.filter((it) => ['bad', 'warn', 'live'].includes(it.kind) && !isStale && isWanted(it.name)).map((it) => (
    h('li', { class: it.kind }, link('trouble', it, it.name), badge(it.kind, it.verdict), h('span', {}, [it.count, it.witness?.name, it.condition.Error].filter(Boolean).join(' · ')))));
  const ofDoctor = (findings ?? []).filter((it) => isWanted(`${it.node} ${it.found}`)).map((it) => {
    const kind = it.level === 'broken' ? 'bad' : 'warn';
    return h('li', { class: kind }, h('b', {}, it.node || 'doctor'), badge(kind, it.check), h('span', {}, it.found, it.fix && ` → ${it.fix}`));
  });
  const ofDeployments = deployments.filter((it) => !ENDS.includes(it.State) && isWanted(it.Stack)).map((it) => (
    h('li', { class: 'live' }, h('b', {}, it.Stack), badge('live', `deployment: ${words(it.State)}`),
      h('span', {}, `begun ${ago(it.CreatedAt)}; `, it.Pending.length ? `still to come: ${it.Pending.slice(0, 8).join(', ')}` : `${it.Converged} of ${count(it.Services, 'service')} converged`))));
  const ofNodes = nodes.filter((node) => node.state !== 'ready' || silent[node.name]).map((node) => (
    h('li', { class: 'bad' }, h('b', {}, node.name), badge('bad', node.state), h('span', {}, silent[node.name] ? `its flows are missing: ${silent[node.name]}` : 'see meshctl doctor'))));
  const ofSwarm = !isStale ? [] : [
    h('li', { class: 'bad' }, h('b', {}, 'swarm'), badge('bad', 'no leader'), h('span', {}, 'the condition of all services is unknown, and their tasks may have ended'))];
  const denied = flows.filter((it) => it.reasons.includes('NotAllowed') && [it.from, it.to].some(isWanted));
  const ofRules = services.map((it) => [it, denied.filter((flow) => flow.to === it.name)]).filter(([, own]) => own.length).map(([it, [first, ...more]]) => (
    h('li', { class: 'warn' }, link('denial', it, it.name), badge('warn', 'rule'), h('span', {}, `denies ${first.from} at ${first.port}`, more.length > 0 && `, and ${more.length} more`))));
  const rows = [...ofSwarm, ...ofNodes, ...ofServices, ...ofDoctor, ...ofRules];
  const all = [...ofDeployments, ...['bad', 'warn', 'live'].flatMap((kind) => rows.filter((row) => row.className === kind))];
  const kinds = [isStale && 'bad', ...services.map((it) => it.kind), ...(findings ?? []).map((it) => (it.level === 'broken' ? 'bad' : 'warn')), ...all.map((row) => row.className)];
  show('verdict', badge(...[['bad', 'broken'], ['warn', 'warnings'], ['live', 'changing']].find(([kind]) => kinds.includes(kind)) ?? (findings ? ['good', 'all checks pass'] : ['idle', 'checking…'])));
  show('trouble', all.length > 0 && h('ul', {}, all.slice(0, MAX_ROWS), all.length > MAX_ROWS && h('li', {}, `and ${all.length - MAX_ROWS} more`)));
}

const meter = (name, used, total, text) => h('label', {}, h('small', {}, `${name} ${text}`), h('meter', { value: (used / total).toFixed(2), high: 0.85, optimum: 0 }));

function showLoad({ services }) {
  const loaded = services.filter((it) => it.load && isWanted(it.name));
  show('load', loaded.length > 0 && [h('h2', {}, 'Load', h('small', {}, 'of all tasks of a service; 100% is one core')),
    h('div', {}, loaded.map((it) => link('load', it, [h('b', {}, it.name), h('small', {}, it.load)], { class: `card ${it.kind}` })))]);
}

function showNodes({ nodes, loads, findings, isStale }) {
  show('nodes', nodes.flatMap((node) => {
    const tasks = node.tasks.filter((task) => isWanted(node.name) || isWanted(task.owner.name)).sort(byName);
    if (!tasks.length && !isWanted(node.name)) return [];
    // A node is one stop for the keyboard, and the arrow keys move among its tasks.
    const chips = tasks.map((task, at) => h('button', {
      class: `task ${node.state === 'down' ? 'bad' : isStale ? 'idle' : taskKind(task)}${task.service === view.service ? ' selected' : ''}`, tabindex: at ? -1 : 0, title: `${task.name}: ${task.state}`,
      'aria-label': `${task.name}: ${task.state}`, 'data-key': task.id, 'data-service': task.service, 'data-task': task.id,
    }, nodes.length <= 12 && tasks.length <= 24 && task.name));
    const load = loads[node.id], cores = node.resources.NanoCPUs / 1e9, isBroken = findings?.some((it) => it.node === node.name && it.level === 'broken');
    return h('article', { class: node.state === 'ready' && !isBroken ? 'good' : 'bad' },
      h('h3', { title: node.address }, node.name, node.state !== 'ready' && badge('bad', node.state),
        node.availability !== 'active' && badge('warn', node.availability), h('small', {}, `${node.role} · ${count(node.tasks.length, 'task')}`)),
      load && h('div', { class: 'meters' }, load.cpu !== null && meter('CPU', load.cpu, cores, `${Math.min(100, Math.round(100 * load.cpu / cores))}% of ${count(cores, 'core')}`),
        meter('Memory', load.memory, node.resources.MemoryBytes, `${size(load.memory)} of ${size(node.resources.MemoryBytes)}`)),
      h('div', { class: 'tasks' }, chips));
  }));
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

function showVolumes({ volumes, isStale }) {
  const kinds = { bound: 'good', assigned: 'live', moving: 'live', missing: 'bad', diverged: 'bad', unverified: 'warn' };
  const state = (it) => (isStale ? badge('idle', 'unknown') : it.isAway ? badge(it.services.length ? 'bad' : 'idle', 'node down') : badge(kinds[it.state] ?? 'idle', it.state || 'no service'));
  const all = volumes.filter((it) => [it.name, it.node, ...it.services].some(isWanted)).sort(byName);
  const rows = all.slice(0, MAX_VOLUMES).map((it) => [it.name, it.node, it.bytes === null ? '' : `${it.isPartial ? '> ' : ''}${size(it.bytes)}`, state(it), it.services.join(', ')]);
  show('volumes', all.length > 0 && [h('h2', {}, 'Volumes', all.length > MAX_VOLUMES && h('small', {}, `${MAX_VOLUMES} of ${all.length}: filter for the others`)),
    h('article', {}, table(['Name', 'Node', 'Size', 'State', 'Services'], rows))]);
}

function showStacks({ stacks }) {
  const kinds = { succeeded: 'good', failed: 'bad', unfinished: 'warn', submitted: 'idle' };
  const cards = Object.entries(stacks).filter(([name, all]) => all.length && isWanted(name)).map(([name, all]) => h('article', {}, h('h3', {}, name),
    table([], all.slice(-5).reverse().map((it) => [`#${it.Number}`, badge(kinds[it.Outcome] ?? 'idle', it.Outcome), it.Description, ago(it.CreatedAt)]))));
  show('stacks', cards.length > 0 && [h('h2', {}, 'Revisions'), h('div', {}, cards)]);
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

function showDetails({ serviceOf, flows, loads }) {
  const service = serviceOf.get(view.service);
  $('panel').hidden = !service;
  if (!service) return;
  const pairs = (list) => h('dl', {}, list.filter(([, value]) => value !== undefined).flatMap(([name, value]) => [h('dt', {}, name), h('dd', {}, value)]));
  const list = (items) => items.join(', ') || undefined;
  const own = flows.filter((it) => [it.from, it.to].includes(service.name) && (it.hasConnected || it.connections || it.dropped));
  const outcome = (it) => [it.reasons && badge('bad', it.reasons), it.refused > 0 && badge('warn', `${it.refused} refused`), it.audited > 0 && badge('warn', `${it.audited} audited`)];
  show('details', h('h2', {}, service.name, badge(service.kind, service.count)),
    pairs([['Condition', service.verdict], ['Load', service.load || undefined], ['Image', service.image], ['Mode', service.mode], ['Scaling', service.autoscale ?? undefined], ['Schedule', service.schedule ?? undefined], ['Ports', list(service.ports)], ['Networks', list(service.networks.map((it) => it.name))],
      ['Allows', hasRule(service) ? allowed(service) : undefined], ['Rollout', service.update?.message]]),
    h('h3', {}, 'Tasks'),
    table([], service.tasks.map((task) => [
      link(task.id, service, task.name, { 'data-task': task.id, 'aria-pressed': task.id === view.task }), task.host,
      [loads[task.id]?.ailment ? [badge('bad', loads[task.id].is_ejected ? 'ejected' : 'sick'), h('small', {}, loads[task.id].ailment)] : badge(taskKind(task), task.state),
        task.image !== service.image && h('small', {}, task.image), task.error && h('small', {}, task.error)]])),
    replicaTable(service.tasks, loads),
    own.length > 0 && [h('h3', {}, 'Flows of the last minute'), table(['', 'Port', 'New', ''], own.map((it) => [it.to === service.name ? `from ${it.from}` : `to ${it.to}`, it.port, it.connections, outcome(it)]))],
    Object.keys(service.labels).length > 0 && [h('h3', {}, 'Labels'), pairs(Object.entries(service.labels))]);
}

function render() {
  const { picture } = view;
  if (!picture) return;
  const running = picture.tasks.filter((task) => task.state === 'running').length;
  $('summary').textContent = [count(picture.nodes.length, 'node'), count(picture.services.length, 'service'), count(running, 'task')].join(' · ');
  $('summary').title = picture.host;
  [showTrouble, showServices, showNodes, showSites, showLoad, showVolumes, showStacks, showDetails].forEach((part) => part(picture));
}

async function showLogs() {
  const { task: id } = view, logs = $('logs'), task = view.picture.tasks.find((it) => it.id === id);
  $('logs-title').textContent = task ? `Logs of ${task.name}` : 'Logs';
  const text = task?.node ? await get(`logs/${id}`).then((it) => it.text(), (error) => error.message) : '';
  const clean = text.replace(/\x1b\[[0-9;]*[A-Za-z]/g, '') || 'No output.';
  if (id !== view.task || clean === logs.textContent) return;
  const isAtEnd = logs.scrollHeight - logs.scrollTop - logs.clientHeight < 24;
  logs.textContent = clean;
  if (isAtEnd) logs.scrollTop = logs.scrollHeight;
}

function select(target) {
  if (target.dataset.filter) {
    $('filter').value = target.dataset.filter;
    $('filter').focus();
    return render();
  }
  const service = view.picture.serviceOf.get(target.dataset.service), isInside = $('panel').contains(target);
  if (!isInside) view.opener = target.dataset.key;
  Object.assign(view, { service: service.id, task: target.dataset.task ?? (service.witness || service.tasks[0])?.id });
  $('logs').textContent = '';
  render();
  if (!isInside) $('close').focus({ preventScroll: true });
  showLogs();
}

function close() {
  Object.assign(view, { service: null, task: null });
  render();
  document.querySelector(`[data-key="${CSS.escape(view.opener ?? '')}"]`)?.focus();
}

async function poll() {
  try {
    if (!document.hidden) {
      view.picture = prepare(await (await get('picture')).json());
      $('error').hidden = true;
      render();
      if (view.service) showLogs();
    }
  } catch (error) {
    const text = error instanceof TypeError ? 'meshctl dashboard does not answer.' : error.message;
    show('verdict', badge('warn', 'unknown'));
    Object.assign($('error'), { hidden: false, textContent: text + (view.picture ? ' What you see is no longer current.' : '') });
  }
  setTimeout(poll, POLL_INTERVAL);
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
takeToken();
poll();
