// Lists what needs attention, with one row for each node, service and stack. No filter applies: the rows are the reasons of the verdict.

import { MAX_ROWS, ago, badge, count, duration, h, link, show, since, size, words } from './elements.js';

const ENDS = ['succeeded', 'failed', 'rolled_back', 'cancelled', 'superseded'];
const KINDS = [['bad', 'broken'], ['warn', 'warnings'], ['live', 'changing']];
// Older findings are marked with their age, and the lack of any is no proof.
const MAX_FINDING_AGE = 30_000;
// Afterwards only the stack's revisions tell of a failed deployment.
const MAX_FAILURE_AGE = 3_600_000;
const MAX_PENDING = 8;

// A row has a `kind`, a `title`, the `label` of its badge, a `text`, and may have further `lines`.
const named = (name) => h('b', {}, name);

export function moveText({ To: to, State: state, DoneBytes: done, TotalBytes: total, Error: error }) {
  const progress = ['copying', 'syncing'].includes(state) && total > 0 ? `, ${size(Math.min(done, total))} of ${size(total)}` : '';
  return `to ${to || 'another node'}: ${state}${progress}${error ? `; ${error}` : ''}`;
}

function ofNodes({ nodes }) {
  return nodes.filter((node) => node.trouble).map((node) => ({
    kind: 'bad', title: named(node.name), label: node.trouble, text: 'its tasks and volumes may be out of reach',
    covers: (it) => (it.check === 'node' && it.node === node.name) || (it.check === '7946/udp' && it.found.startsWith(`${node.address}:`)),
  }));
}

function ofServices({ services, flows, isStale }) {
  const denied = Map.groupBy(flows.filter((it) => it.reasons.includes('NotAllowed')), (it) => it.to);
  return services.flatMap((service) => {
    const [first, ...more] = denied.get(service.name) ?? [];
    const denial = first && `denies ${first.from} at ${first.port}${more.length ? `, and ${more.length} more` : ''}`;
    const isTroubled = !isStale && KINDS.some(([kind]) => kind === service.kind);
    if (!isTroubled && !denial) return [];
    // A finding about a service begins with its name, or with that of a task.
    const covers = (it) => ['service', 'rule'].includes(it.check) && it.found.split(/[ .:]/, 1)[0] === service.name;
    const row = { title: link('trouble', service, service.name), covers };
    if (!isTroubled) return { ...row, kind: 'warn', label: 'rule', text: denial };
    const text = [service.count, service.witness?.name, service.condition.Error, denial].filter(Boolean).join(' · ');
    return { ...row, kind: denial && service.kind === 'live' ? 'warn' : service.kind, label: service.verdict, text };
  });
}

function ofDeployments({ deployments, stacks }) {
  return deployments.flatMap((it) => {
    const row = { title: named(it.Stack), label: `deployment: ${words(it.State)}` };
    if (!ENDS.includes(it.State)) {
      const rest = it.Pending.length ? `still to come: ${it.Pending.slice(0, MAX_PENDING).join(', ')}` : `${it.Converged} of ${count(it.Services, 'service')} converged`;
      return { ...row, kind: 'live', text: `begun ${ago(it.CreatedAt)}; ${rest}`, isFirst: true };
    }
    const failure = stacks.find((stack) => stack.name === it.Stack)?.failure ?? [];
    if (!failure.length || since(it.CreatedAt) > MAX_FAILURE_AGE) return [];
    const covers = (finding) => finding.check === 'deployment' && finding.found.includes(` stack ${it.Stack} `);
    return { ...row, kind: 'warn', text: `begun ${ago(it.CreatedAt)}`, lines: [...failure], covers };
  });
}

// A finding joins the row of its subject, or gets one of its own.
function addFindings(rows, { findings, findingsAge }) {
  const age = findingsAge > MAX_FINDING_AGE ? ` (found ${duration(findingsAge)} ago)` : '', subjects = rows.filter((row) => row.covers);
  for (const it of findings ?? []) {
    const kind = it.level === 'broken' ? 'bad' : 'warn', text = `${it.found}${it.fix && ` → ${it.fix}`}${age}`;
    const row = subjects.find(({ covers }) => covers(it));
    if (row) Object.assign(row, { kind: row.kind === 'bad' ? 'bad' : kind, lines: [...new Set([...row.lines ?? [], text])] });
    else rows.push({ kind, title: named(it.node || 'doctor'), label: it.check, text });
  }
}

// Returns the verdict, as the kind and text of a badge.
export function showTrouble(picture) {
  const { moves, gaps, findings, findingsAge, isStale } = picture;
  const rows = [
    ...isStale ? [{ kind: 'bad', title: named('swarm'), label: 'no leader', text: 'the condition of all services is unknown, and their tasks may have ended' }] : [],
    ...ofNodes(picture), ...ofServices(picture), ...ofDeployments(picture),
    ...moves.map((it) => ({ kind: 'live', title: named(it.Volumes.join(', ')), label: 'volume move', text: `from ${it.From} ${moveText(it)}` })),
    ...gaps.map((text) => ({ kind: 'warn', title: named('dashboard'), label: 'incomplete', text })),
  ];
  addFindings(rows, picture);
  const rank = (row) => (row.isFirst ? -1 : KINDS.findIndex(([kind]) => kind === row.kind));
  const items = rows.sort((a, b) => rank(a) - rank(b)).slice(0, MAX_ROWS).map(({ kind, title, label, text, lines = [] }) => (
    h('li', { class: kind }, title, badge(kind, label), h('span', {}, text, lines.map((line) => h('small', {}, line))))));
  show('trouble', rows.length > 0 && h('ul', {}, items, rows.length > MAX_ROWS && h('li', {}, `and ${rows.length - MAX_ROWS} more`)));
  const isChecked = findings && findingsAge <= MAX_FINDING_AGE;
  return KINDS.find(([kind]) => rows.some((row) => row.kind === kind)) ?? (isChecked ? ['good', 'all checks pass'] : ['idle', 'checking…']);
}
